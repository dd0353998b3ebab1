// Package runcmd implements "kvtier run", which runs an engine with a cache.
//
// engine.go completes the engine's arguments, which options.go parses. For SGLang, sglang.go chooses the adapter,
// hicache.go says how to replace HiCache, and pagesize.go chooses the page size. node.go runs "kvtier serve" as a
// private node, job.go gives the engine its signals and the terminal, and supervise.go waits for both processes.
// group.go ends what the engine leaves behind. notices.go produces the warnings at startup, and summary.go
// the last line.
package runcmd

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvtier/kvtier/cmd/internal/cli"
)

// The exit codes that shells use for a command that did not exit by itself.
const (
	exitCannotExecute = 126
	exitNotFound      = 127
	exitSignalBase    = 128
)

// Command returns the "run" command. The engine inherits the standard streams of the process.
func Command(out *cli.Output, stderr io.Writer) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "run [flags] -- COMMAND...",
		Short: "Run an engine with a cache",
		Long: `Run a command with a node's address in KVTIER_SOCKET. If the command starts vLLM or SGLang,
kvtier adds the arguments that connect the engine to the node, and prints them. It never
overrides an argument that you have given.

With --socket or KVTIER_SOCKET, the command uses that node. Otherwise, kvtier starts a private
node with the given settings. Make --ram and --nvme together larger than the KV cache in the GPUs.
When the command ends, the private node flushes its pages to disk for the next run, and kvtier
prints how many tokens were served from the cache.

The command receives the signals and controls the terminal, and kvtier exits with its exit code.`,
		Example: "  kvtier run --ram 512GiB --nvme 7TB --dir /mnt/nvme0/kvtier -- vllm serve MODEL\n" +
			"  kvtier run --dry-run -- python -m sglang.launch_server --model-path MODEL",
	}

	flags := cmd.Flags()
	flags.SetInterspersed(false)
	load := cli.ConfigFlags(cmd)
	dryRun := flags.Bool("dry-run", false, "print the command with the added arguments, and exit")
	socketFlag := flags.Lookup("socket")
	socketFlag.Usage = "use the running node at this `path`, and start none (env KVTIER_SOCKET)"
	socketFlag.DefValue = ""
	_ = socketFlag.Value.Set("") // accepts any text
	for name, value := range privateDefaults() {
		flags.Lookup(name).DefValue = value
	}

	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if len(args) == 0 {
			return cli.Usagef("run requires a command, as in: kvtier run -- vllm serve MODEL")
		}
		added, err := missingArgs(args)
		if err != nil {
			return &cli.UsageError{Err: err}
		}
		notices := sglangNotices(args)
		args = append(args, added...)

		s := &supervisor{log: log.New(stderr, "kvtier: ", 0), job: job{args: args}, asGiven: len(added) == 0}
		defer s.job.raiseInterrupt() // after all cleanup
		if socket := cmp.Or(socketFlag.Value.String(), os.Getenv("KVTIER_SOCKET")); socket != "" {
			err = s.useSharedNode(socket, flags)
		} else if s.node, err = newPrivateNode(flags, load); err == nil {
			defer s.node.close()
			s.socket, s.adminSocket = s.node.config.Socket, cmp.Or(s.node.config.AdminSocket, s.node.config.Socket)
		}
		if err != nil {
			return err
		}
		if endpoint := givenEndpoint(args); endpoint != "" && !strings.HasSuffix(endpoint, s.socket) {
			s.log.Printf("the engine's endpoint %s takes precedence over this run's node; remove it, or pass it "+
				"as --socket", endpoint)
		}
		for _, notice := range notices {
			s.log.Print(notice)
		}
		if *dryRun {
			_, err := fmt.Fprintln(out.W, shellJoin(args...))
			return err
		}

		if s.job.path, err = exec.LookPath(args[0]); err != nil {
			return startError(err)
		}
		if len(added) > 0 {
			s.log.Printf("adding %s", shellJoin(added...))
		}
		return s.run(cmd.Context())
	}
	return cmd
}

// useSharedNode selects the node at socket, and refuses the flags that would therefore have no effect.
func (s *supervisor) useSharedNode(socket string, flags *pflag.FlagSet) (err error) {
	if s.socket, err = filepath.Abs(socket); err != nil {
		return err
	}
	s.adminSocket = s.socket
	source := "--socket"
	if !flags.Changed("socket") {
		source = "KVTIER_SOCKET"
		s.adminSocket = cmp.Or(os.Getenv("KVTIER_ADMIN_SOCKET"), s.socket)
	}

	var ignored []string
	for _, f := range nodeFlags(flags) {
		if f.Name != "socket" {
			ignored = append(ignored, "--"+f.Name)
		}
	}
	if len(ignored) > 0 {
		return cli.Usagef("%s would have no effect, because %s selects a running node; configure that node instead, "+
			"or drop %[2]s for a private one", strings.Join(ignored, ", "), source)
	}
	s.log.Printf("using the node at %s, because %s is set", s.socket, source)
	return nil
}

// startError gives the failure to start the command the exit code that a shell would.
func startError(err error) error {
	if errors.Is(err, exec.ErrNotFound) || errors.Is(err, fs.ErrNotExist) {
		return &cli.ExitError{Code: exitNotFound, Err: err}
	}
	return &cli.ExitError{Code: exitCannotExecute, Err: err}
}
