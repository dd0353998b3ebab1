package directory

import (
	"testing"
	"time"
)

// The directory's clock converges gradually on a skewed leader's clock, and never runs backwards.
func TestLeaderClock(t *testing.T) {
	start := time.UnixMilli(1_700_000_000_000)
	for what, test := range map[string]struct {
		ahead   time.Duration // offset of the local clock from the directory's
		live    bool          // the last observed command was committed after this process started
		elapsed time.Duration // local time since that command
		want    time.Duration // how far the directory's clock advances
	}{
		"clock ahead after a full outage":  {72 * time.Hour, false, time.Second, 72*time.Hour + time.Second},
		"clock behind after a full outage": {-time.Hour, false, 4 * time.Second, 3 * time.Second},
		"no skew":                          {0, true, time.Minute, time.Minute},
		"a second ahead":                   {time.Second, true, time.Minute, time.Minute + time.Second},
		"a day ahead":                      {24 * time.Hour, true, time.Minute, 75 * time.Second},
		"a day behind":                     {-24 * time.Hour, true, time.Minute, 45 * time.Second},
		"a day ahead, under 1 ms elapsed":  {24 * time.Hour, true, 100 * time.Microsecond, 0},
		"long partition":                   {0, true, time.Hour, time.Hour},
	} {
		var leaderClock clock
		now := start.Add(test.ahead)
		leaderClock.observe(now, start.UnixMilli(), test.live)
		if got := leaderClock.next(now.Add(test.elapsed)) - start.UnixMilli(); got != test.want.Milliseconds() {
			t.Errorf("%s: the clock advanced by %d ms, want %v", what, got, test.want)
		}
	}

	// Tiny intervals must not be lost to rounding.
	var leaderClock clock
	ahead := start.Add(24 * time.Hour)
	leaderClock.observe(ahead, start.UnixMilli(), true)
	var got int64
	for i := range 10_000 {
		got = leaderClock.next(ahead.Add(time.Duration(i+1) * 100 * time.Microsecond))
	}

	if got != start.UnixMilli()+1250 {
		t.Errorf("one second in small steps advanced the clock by %d ms, want 1250", got-start.UnixMilli())
	}
}
