// Package doctor inspects the local machine: whether it can run a node with a given configuration,
// how much memory is free, and which device is usable.
package doctor

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/cmd/internal/cli"
	"github.com/kvtier/kvtier/server/config"
)

// Command returns the doctor command.
func Command(out *cli.Output) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "doctor",
		Short: "Check this machine's setup and suggest fixes",
		Long: `Check this machine against the configuration that serve would use: kernel features, memory
and cgroup limits, huge pages, file limits, directories, disk space and speed, GPUs and RDMA.
With an object store, write, read and delete probe objects there, and check its settings.

Each check reports ok, warn or fail, with a suggested fix. The exit code is 1 if any fails.`,
		Example: "  kvtier doctor\n  kvtier doctor --ram 64GiB --nvme 1TiB",
		Args:    cli.NoArgs,
	}

	loadConfig := cli.ConfigFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		c, err := loadConfig()
		if err != nil {
			return err
		}
		effective := c.WithDefaults()
		host := LocalHost()
		host.nodeRunning = isListening(effective.Socket)
		return printFindings(out, runChecks(cmd.Context(), host, &effective, false /* startupOnly */))
	}
	return cmd
}

// isListening reports whether a Unix socket accepts connections.
func isListening(socket string) bool {
	conn, err := net.DialUnix("unix", nil, &net.UnixAddr{Name: socket, Net: "unix"})
	if err == nil {
		_ = conn.Close()
	}
	return err == nil
}

// printFindings prints the findings, and returns an error if any check failed.
func printFindings(out *cli.Output, findings []finding) error {
	failed := 0
	var rows [][]string
	for _, f := range findings {
		if f.Verdict == verdictFail {
			failed++
		}
		rows = append(rows, []string{f.Verdict, f.Check, f.Found})
		if f.Fix != "" {
			rows = append(rows, []string{"", "", "fix: " + f.Fix})
		}
	}

	var err error
	if out.IsJSON() {
		err = out.JSON(map[string][]finding{"checks": findings})
	} else {
		err = out.Table(nil, rows)
	}
	if err == nil && failed > 0 {
		err = fmt.Errorf("%d of %d checks failed", failed, len(findings))
	}
	return err
}

// Preflight runs the checks that must pass before a node starts, and logs relevant warnings.
func Preflight(ctx context.Context, c config.Config, log *slog.Logger) error {
	host := LocalHost()
	host.nodeStarting = true
	findings := runChecks(ctx, host, new(c.WithDefaults()), true /* startupOnly */)
	if err := startupError(findings); err != nil {
		return err
	}
	logWarnings(log, findings)
	return nil
}

// logWarnings logs that the node is starting with less memory or disk space than configured.
func logWarnings(log *slog.Logger, findings []finding) {
	for _, f := range findings {
		if f.Verdict == verdictWarn && f.Check == diskSpaceCheck {
			log.Warn("the disk is too small for the NVMe tier", "found", f.Found, "fix", f.Fix)
		}
		if f.Verdict == verdictWarn && f.Check == memoryCheck {
			log.Warn("the node may run out of memory", "found", f.Found, "fix", f.Fix)
		}
	}
}

// startupError combines the failed checks into one usage error.
func startupError(findings []finding) error {
	var errs []error
	for _, f := range findings {
		if f.Verdict == verdictFail {
			errs = append(errs, fmt.Errorf("%s: %s: %s", f.Check, f.Found, f.Fix))
		}
	}
	if len(errs) == 0 {
		return nil
	}
	return &cli.UsageError{Err: errors.Join(errs...)}
}
