package cli

import (
	"bytes"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/paging"
)

func TestExitCodeDependsOnErrorType(t *testing.T) {
	for _, c := range []struct {
		err  error
		code int
	}{
		{nil, ExitOK},
		{errors.New("x"), ExitFailed},
		{paging.ErrInvalid, ExitFailed},
		{Usagef("x"), ExitUsage},
		{fmt.Errorf("wrapped: %w", Usagef("x")), ExitUsage},
	} {
		var b bytes.Buffer
		if got := exitCode("kvtier", c.err, &b); got != c.code {
			t.Errorf("%v: exit %d, want %d", c.err, got, c.code)
		}
		if c.err != nil && !strings.HasPrefix(b.String(), "kvtier: ") {
			t.Errorf("%v: printed %q, want the program name as a prefix", c.err, b.String())
		}
	}
}

func TestSentinelIsPrintedOnlyIfItIsTheCause(t *testing.T) {
	for line, want := range map[string]string{
		"remove: node c is still running: invalid argument":    "remove: node c is still running",
		"save: no quorum; start the other voters: unavailable": "save: no quorum; start the other voters",
		"open /dev/x: invalid argument":                        "open /dev/x: invalid argument",
		"the plan of node c: not found":                        "the plan of node c: not found",
	} {
		if got := trimSentinel(line); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
