package directory

import (
	"bytes"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
)

// A repeated line is logged every 30 s per peer, with the number of repetitions suppressed. A new
// line is logged immediately.
func TestRaftLogLinesAreRateLimited(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		w := newLogWriter(slog.New(slog.NewTextHandler(&out, nil)))
		log := hclog.New(&hclog.LoggerOptions{Name: "raft", Level: hclog.Error, Output: w, DisableTime: true})
		for i := range 61 { // a minute
			for _, peer := range []string{"aa", "bb"} {
				log.Error("failed to heartbeat to",
					"peer", peer, "backoff time", time.Duration(i), "error", fmt.Sprint(i))
			}

			if i == 10 {
				log.Error("failed to commit", "error", "disk")
			}
			time.Sleep(time.Second)
		}

		// Each peer's line appears at 0, 30 and 60 s. Its last two appearances each suppress 29
		// lines.
		got := out.String()
		wantCounts := map[string]int{"peer=aa": 3, "peer=bb": 3, "failed to commit": 1, "suppressed=29": 4, "\n": 7}
		for text, want := range wantCounts {
			if n := strings.Count(got, text); n != want {
				t.Errorf("%q was logged %d times, want %d", text, n, want)
			}
		}
	})
}
