package cli

import (
	"strings"

	"github.com/kvtier/kvtier/internal/units"
)

// Bandwidth is a flag value in bytes per second, written as "500MiB" or "500MiB/s".
type Bandwidth int64

// Set implements pflag.Value.
func (b *Bandwidth) Set(s string) error {
	size, err := units.ParseSize(strings.TrimSuffix(strings.TrimSpace(s), "/s"))
	*b = Bandwidth(size)
	return err
}

// String implements pflag.Value.
func (b *Bandwidth) String() string { return units.Size(*b).String() }

// Type implements pflag.Value.
func (b *Bandwidth) Type() string { return "size/s" }
