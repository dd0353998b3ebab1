package tier

import (
	"testing"
	"time"
	"unsafe"
)

// Setting the wall clock back must not delay flushes.
func TestFlushDelayIgnoresWallClock(t *testing.T) {
	h := &Hierarchy{opened: time.Now(), cfg: Config{FlushDelay: time.Minute}}
	now := h.opened.Add(time.Hour)
	set := now
	*(*int64)(unsafe.Pointer(&set)) -= 7200 << 30 // the wall seconds of a monotonic time.Time
	if set.Sub(now) != 0 || set.Unix() != now.Unix()-7200 {
		t.Fatal("the layout of time.Time has changed")
	}
	if d := h.timeUntilFlush(60, set); d != -58*time.Minute {
		t.Errorf("a block that has waited for 59 minutes is due in %v", d)
	}
}
