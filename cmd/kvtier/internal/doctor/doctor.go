// Package doctor inspects the local machine: whether it can run a node with a given configuration,
// how much memory is free, and which device is usable.
package doctor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/cmd/internal/cli"
	"github.com/kvtier/kvtier/server/config"
)

// Command returns the doctor command.
func Command(out *cli.Output) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "doctor",
		Short: "Check this machine's setup and suggest fixes",
		Long: `Check whether this machine can run a node: kernel features, memory and cgroup limits, huge
pages, file limits, directories, disk space and speed, GPUs and RDMA. If you name an object
store, doctor also writes, reads and deletes test objects there.

The first line says whose settings are checked. If a node is running, doctor checks that node's
settings, and your flags override them. With --config, or without a running node, it checks the
settings that serve would use. The limits on memory and files are those of doctor's own process.

Each check reports ok, warn or fail, with a suggested fix. The exit code is 1 if any fails.`,
		Example: "  kvtier doctor\n  kvtier doctor --ram 512GiB --nvme 7TB --dir /mnt/nvme0/kvtier",
		Args:    cli.NoArgs,
	}

	loadConfig := cli.ConfigFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		c, err := loadConfig()
		if err != nil {
			return err
		}
		file := cmp.Or(cmd.Flag("config").Value.String(), os.Getenv("KVTIER_CONFIG"))
		s, err := chooseSubject(cmd.Context(), c, file, cmd.Flags())
		if err != nil {
			return err
		}

		host := LocalHost()
		host.nodeRunning = s.nodeRunning
		checks := allChecks(&s.config)
		if s.isUnknown {
			checks = slices.DeleteFunc(checks, func(c check) bool { return !c.needsNoSettings })
		}

		s.source.Check = "settings"
		return printFindings(out, append([]finding{s.source}, run(cmd.Context(), host, &s.config, checks)...))
	}
	return cmd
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
