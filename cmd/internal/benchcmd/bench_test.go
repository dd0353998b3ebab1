package benchcmd

import (
	"bytes"
	"encoding/json"
	"os"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/cmd/internal/cli"
)

type commandCase struct {
	args string
	code int
	want string // substring of stdout or stderr
}

// run runs a command line of kvtier-bench and returns its exit code and what it printed.
func run(args string) (code int, stdout, stderr string) {
	var out, err bytes.Buffer
	code = cli.Run(NewRoot(&out, &err), strings.Fields(args))
	return code, out.String(), err.String()
}

// Runs command lines that need no node, and checks their exit codes and messages.
func TestExitCodes(t *testing.T) {
	for _, c := range []commandCase{
		{"local --help", cli.ExitOK, "--output"},
		{"replay --kvtier /absent --nvme 0", cli.ExitFailed, "/absent"},
		{"policy --policy lru --capacity 100", cli.ExitOK, "block hit rate"},
		{"policy --policy lru --capacity 100 -o json", cli.ExitOK, `"token_hit"`},
		{"polcy", cli.ExitUsage, `did you mean "policy"?`},
		{"policy --policy lfru", cli.ExitUsage, "want one of"},
		{"policy --capacity 0", cli.ExitUsage, "at least 1"},
		{"policy --trace /absent", cli.ExitUsage, "/absent"},
		{"trace --block-tokens 4096", cli.ExitOK, `"block_tokens":4096}` + "\n{"},
		{"trace --trace /absent", cli.ExitUsage, "/absent"},
		{"trace --block-tokens -1", cli.ExitUsage, "--block-tokens"},
		{"replay --ram lots", cli.ExitUsage, "lots"},
		{"replay --kill-at 2", cli.ExitUsage, "--kill-at"},
		{"remote --page-bytes 1", cli.ExitUsage, "--page-bytes"},
		{"replay --damage 3", cli.ExitUsage, "--kill-at"},
		{"commit --page-bytes 1GiB", cli.ExitUsage, "--page-bytes"},
	} {
		code, stdout, stderr := run(c.args)
		if code != c.code || !strings.Contains(stdout+stderr, c.want) {
			t.Errorf("%s: exit %d, want %d with %q\n%s%s", c.args, code, c.code, c.want, stdout, stderr)
		}
		if code != cli.ExitOK && stdout != "" {
			t.Errorf("%s: a failure printed to stdout: %s", c.args, stdout)
		}
	}
}

func TestPolicyMatchesKnownHitRates(t *testing.T) {
	// With unlimited capacity, these are the maximum hit rates of the chat workload.
	code, stdout, stderr := run("policy --policy lru --capacity 1000000 -o json")
	var r struct {
		Hit      float64 `json:"hit"`
		TokenHit float64 `json:"token_hit"`
	}
	if err := json.Unmarshal([]byte(stdout), &r); err != nil || code != cli.ExitOK {
		t.Fatalf("exit %d, %v: %s", code, err, stderr)
	}
	if r.Hit != .3700 || r.TokenHit != .3625 {
		t.Errorf("hit %v, token_hit %v, want .3700 and .3625", r.Hit, r.TokenHit)
	}
}

// The benchmarks count tokens in blocks of the size that the trace was recorded with.
func TestBenchmarksUseRecordedBlockSize(t *testing.T) {
	t.Chdir(t.TempDir())
	const trace = `{"input_length": 32, "hash_ids": [1, 2], "block_tokens": 16}
{"input_length": 32, "hash_ids": [1, 3], "block_tokens": 16}`
	if err := os.WriteFile("recorded", []byte(trace), 0o600); err != nil {
		t.Fatal(err)
	}

	for _, test := range []commandCase{
		{"policy -o json", cli.ExitOK, `"token_hit": 0.25`},
		{"policy --block-tokens 512", cli.ExitUsage, "contradicts the trace"},
		{"replay --block-tokens 512", cli.ExitUsage, "contradicts the trace"},
	} {
		code, stdout, stderr := run(test.args + " --trace recorded")
		if code != test.code || !strings.Contains(stdout+stderr, test.want) {
			t.Errorf("%s: exit %d, want %d with %q\n%s%s", test.args, code, test.code, test.want, stdout, stderr)
		}
	}
}
