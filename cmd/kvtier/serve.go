package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"

	"github.com/kvtier/kvtier/server"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/nvme"
	"github.com/spf13/cobra"
)

func newServe(out *output, stderr io.Writer) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "serve",
		Short: "Run a node",
		Long: `serve runs a node until SIGINT or SIGTERM, then stops it within --shutdown-timeout: what
is only in RAM is written down first, the hottest before the rest.

Each setting can be given as a flag (--tls-cert), as an environment variable
(KVTIER_TLS_CERT) and as a key of the configuration file (cert under tls); the first of
these that has it wins. Tenants with their tokens and quotas are set in the file only.
Unknown keys are errors. Everything is checked before anything is touched, and every
problem is told at once. When the node can be used, a line that begins with "ready" is
printed.`,
		Example: "  kvtier serve --ram 16GiB --nvme 200GiB\n  kvtier serve --config /etc/kvtier/kvtier.yaml --print-config",
		Args:    noArgs,
	}
	file := configFlags(cmd)
	printOnly := cmd.Flags().Bool("print-config", false, "print every setting with its value and origin, and exit")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		c, err := loadConfig(file(), cmd)
		if err != nil {
			return err
		}
		if *printOnly {
			return printConfig(out, c)
		}
		return serve(cmd.Context(), c, out, stderr)
	}
	return cmd
}

// loadConfig reads the node's configuration. Any failure is a usage error.
func loadConfig(file string, cmd *cobra.Command) (*config.Config, error) {
	c, err := config.Loader{File: file, Env: os.Environ(), Flags: cmd.Flags()}.Load()
	if err != nil {
		return nil, &usageError{err}
	}
	return c, nil
}

func printConfig(out *output, c *config.Config) error {
	list := c.Fields()
	if out.json() {
		return out.value(map[string][]config.Field{"settings": list})
	}
	var rows [][]string
	for _, s := range list {
		rows = append(rows, []string{s.Name, s.Value, s.Origin})
	}
	return out.table([]string{"setting", "value", "origin"}, rows)
}

// serve runs a node until ctx ends.
func serve(ctx context.Context, c *config.Config, out *output, stderr io.Writer) error {
	effective := c.WithDefaults()
	found := examine(ctx, thisHost(), &effective, true)
	if err := mayStart(found); err != nil {
		return err
	}
	log := newLogger(c, stderr)
	warnOf(log, found)
	s, err := server.Open(ctx, *c, server.Options{
		Drivers: nodeDrivers(),
		Logger:  log, Version: version, Progress: loading(log),
	})
	if err != nil {
		return err
	}
	if err := printReady(out, s); err != nil {
		return errors.Join(err, s.Close()) //nolint:contextcheck // Close bounds itself
	}
	return s.Serve(ctx)
}

// warnOf logs that the disk holds less than is configured, though the node starts.
func warnOf(log *slog.Logger, found []finding) {
	for _, f := range found {
		if f.Verdict == verdictWarn && f.Check == diskSpace {
			log.Warn("the disk is too small for the NVMe tier", "found", f.Found, "mend", f.Mend)
		}
	}
}

// mayStart turns failed checks into one error that names limit, need and remedy.
func mayStart(found []finding) error {
	var errs []error
	for _, f := range found {
		if f.Verdict == verdictFail {
			errs = append(errs, fmt.Errorf("%s: %s: %s", f.Check, f.Found, f.Mend))
		}
	}
	if len(errs) == 0 {
		return nil
	}
	return &usageError{errors.Join(errs...)}
}

func newLogger(c *config.Config, w io.Writer) *slog.Logger {
	var level slog.Level
	_ = level.UnmarshalText([]byte(c.LogLevel)) // load has checked it
	opts := &slog.HandlerOptions{Level: level}
	if c.LogFormat == "json" {
		return slog.New(slog.NewJSONHandler(w, opts))
	}
	return slog.New(slog.NewTextHandler(w, opts))
}

// loading logs every tenth of the index.
func loading(log *slog.Logger) func(done, about int64) {
	next := int64(1)
	return func(done, about int64) {
		if about > 0 && done*10/about >= next {
			next = done*10/about + 1
			log.Info("index is loading", "pages", done, "about", about)
		}
	}
}

// printReady says that clients can connect, and where. Who started the process
// waits for the line.
func printReady(out *output, s *server.Server) error {
	listen, http, peers, gossip := config.Off, config.Off, config.Off, config.Off
	if a := s.Addr(); a != nil {
		listen = a.String()
	}
	if a := s.HTTPAddr(); a != nil {
		http = a.String()
	}
	if a := s.PeerAddr(); a != "" {
		peers, gossip = a, s.GossipAddr()
	}
	if out.json() {
		return out.value(map[string]any{"state": "ready", "socket": s.Socket(), "listen": listen, "http": http, "peers": peers, "gossip": gossip, "pid": os.Getpid()})
	}
	_, err := fmt.Fprintf(out.w, "ready socket=%s listen=%s http=%s peers=%s gossip=%s pid=%d\n", s.Socket(), listen, http, peers, gossip, os.Getpid())
	return err
}

// openNVMe is the driver of the disk tier.
func openNVMe(ctx context.Context, c config.Config, dir string, log *slog.Logger) (tier.Durable, error) {
	return nvme.Open(ctx, nvme.Config{Dir: dir, BudgetBytes: int64(c.NVMeBytes), Logger: log})
}
