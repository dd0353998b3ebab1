// Package zap has the options that llm-d's router sets, and loggers that drop everything.
package zap

import (
	"flag"
	"io"

	"github.com/go-logr/logr"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
)

// Options is the subset of the options that the router sets.
type Options struct {
	Development bool
	Level       zapcore.LevelEnabler
	DestWriter  io.Writer
	Encoder     zapcore.Encoder
	ZapOpts     []zap.Option
}

// BindFlags does nothing.
func (*Options) BindFlags(*flag.FlagSet) {}

// Opts changes options.
type Opts func(*Options)

func none(*Options) {}

func UseDevMode(bool) Opts            { return none }
func WriteTo(io.Writer) Opts          { return none }
func Encoder(zapcore.Encoder) Opts    { return none }
func Level(zapcore.LevelEnabler) Opts { return none }
func RawZapOpts(...zap.Option) Opts   { return none }
func UseFlagOptions(*Options) Opts    { return none }

// New returns a logger that drops everything.
func New(...Opts) logr.Logger { return logr.Discard() }
