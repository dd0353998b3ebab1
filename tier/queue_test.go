package tier

import (
	"testing"
	"time"
	"unsafe"
)

// TestFlushAfterTheClockIsSet: blocks do not stay in RAM only because the machine's clock was
// set back.
func TestFlushAfterTheClockIsSet(t *testing.T) {
	h := &Hierarchy{opened: time.Now(), cfg: Config{FlushDelay: time.Minute}}
	now := h.opened.Add(time.Hour)
	set := now
	*(*int64)(unsafe.Pointer(&set)) -= 7200 << 30 // the seconds beside a monotonic time
	if set.Sub(now) != 0 || set.Unix() != now.Unix()-7200 {
		t.Fatal("time.Time is not what it was")
	}
	if d := h.flushIn(60, set); d != -58*time.Minute {
		t.Errorf("a block that has waited for 59 minutes is due in %v", d)
	}
}
