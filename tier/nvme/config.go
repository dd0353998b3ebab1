package nvme

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvtier/kvtier/paging"
)

// Config configures a Tier. Zero values select the defaults.
type Config struct {
	// Dir must be empty or contain a tier in a known format.
	Dir string
	// MustExist makes Open fail if Dir is missing, instead of creating it.
	MustExist bool
	// Owner, if set, identifies the node. A tier that another owner left behind is reset.
	Owner string
	// ProbeFirst makes Open test that the disk is writable before it opens the index. A caller that
	// retries should set it, because an index that fails to open may leak memory.
	ProbeFirst bool
	// BudgetBytes is the hard limit on all segment files. The index needs about 300 bytes per page
	// and 16 MiB of logs in addition.
	BudgetBytes int64
	// KeepFreePercent is the share of the file system that new segments leave free for other
	// programs. The index may still use that space.
	KeepFreePercent int64
	// Reserve, if set, returns the bytes of the file system that must stay free. The tier gives up
	// pages when another program takes that space. It is called several times per second.
	Reserve func() int64
	// SegmentBytes is the size of new segment files. The default is 256 MiB, clamped to between
	// 1/4096 and 1/16 of the budget. It grows to fit the largest page.
	SegmentBytes int64
	// PreallocateBytes is how much free space to keep ready (default: 1/4 of the
	// budget, up to 1 GiB). Idle space beyond that is returned to the file system.
	PreallocateBytes int64
	// ReadDepth is the number of concurrent reads (default: DefaultReadDepth).
	ReadDepth int
	// WriteDepth is the number of concurrent writes (default: DefaultWriteDepth).
	WriteDepth int
	// WriteBytesPerSecond limits segment writes. 0 means unlimited.
	WriteBytesPerSecond int64
	// HangTimeout is how long an I/O may run before the disk counts as hung (default: 10 s).
	HangTimeout time.Duration
	// Logger, if set, receives state changes.
	Logger *slog.Logger

	testingKnobs
}

// testingKnobs lets tests inject faults and shorten intervals. Zero values select the defaults.
type testingKnobs struct {
	volume              volume // holds all files except the index
	bounceBuffers       *bouncePool
	index               vfs.FS // holds the index
	maintenanceInterval time.Duration
	idleTimeout         time.Duration // how long a surplus empty segment is kept
	headroomBytes       int64         // see defaultHeadroomBytes
	growRetryDelay      time.Duration // first retry delay after a segment could not be created
	stallTimeout        time.Duration // see defaultStallTimeout
}

// Queue depths.
const (
	DefaultReadDepth  = 32
	DefaultWriteDepth = 16
	MaxDepth          = 256
)

// Defaults and limits.
const (
	defaultSegmentBytes        = 256 << 20
	segmentsPerBudget          = 16   // a minimum, so that files grow in small steps
	maxSegments                = 4096 // each segment keeps a file open
	maxPreallocateBytes        = 1 << 30
	defaultHangTimeout         = 10 * time.Second
	defaultMaintenanceInterval = 250 * time.Millisecond
	defaultIdleTimeout         = time.Minute
	// defaultHeadroomBytes is left free on the file system for index writes and compactions.
	defaultHeadroomBytes = 32 << 20
)

// withDefaults fills in defaults and reports all invalid fields in one error.
func (c Config) withDefaults() (Config, error) {
	var errs []error
	addError := func(format string, args ...any) { errs = append(errs, fmt.Errorf(format, args...)) }
	if c.Dir == "" && c.volume == nil {
		addError("Dir is required")
	}
	if c.BudgetBytes < paging.UnitBytes {
		addError("BudgetBytes is %d, must be at least %d", c.BudgetBytes, paging.UnitBytes)
	}

	if c.SegmentBytes == 0 {
		c.SegmentBytes = max(min(defaultSegmentBytes, c.BudgetBytes/segmentsPerBudget), c.BudgetBytes/maxSegments,
			paging.UnitBytes)
	}

	c.SegmentBytes = min(c.SegmentBytes, maxSegmentBytes) &^ (paging.UnitBytes - 1)
	if c.SegmentBytes < paging.UnitBytes || c.SegmentBytes > max(c.BudgetBytes, paging.UnitBytes) {
		addError("SegmentBytes is %d, must be %d to BudgetBytes (%d)", c.SegmentBytes, paging.UnitBytes, c.BudgetBytes)
	}
	if c.PreallocateBytes == 0 {
		c.PreallocateBytes = min(c.BudgetBytes/4, maxPreallocateBytes)
	}

	c.ReadDepth = cmp.Or(c.ReadDepth, DefaultReadDepth)
	c.WriteDepth = cmp.Or(c.WriteDepth, DefaultWriteDepth)
	if min(c.ReadDepth, c.WriteDepth) < 1 || max(c.ReadDepth, c.WriteDepth) > MaxDepth {
		addError("ReadDepth is %d and WriteDepth is %d, must be 1 to %d", c.ReadDepth, c.WriteDepth, MaxDepth)
	}
	if c.WriteBytesPerSecond < 0 || c.PreallocateBytes < 0 || c.HangTimeout < 0 {
		addError("WriteBytesPerSecond, PreallocateBytes and HangTimeout must not be negative")
	}

	c.HangTimeout = cmp.Or(c.HangTimeout, defaultHangTimeout)
	c.Logger = cmp.Or(c.Logger, slog.New(slog.DiscardHandler))
	c.maintenanceInterval = cmp.Or(c.maintenanceInterval, defaultMaintenanceInterval)
	c.idleTimeout = cmp.Or(c.idleTimeout, defaultIdleTimeout)
	c.stallTimeout = cmp.Or(c.stallTimeout, defaultStallTimeout)
	c.growRetryDelay = cmp.Or(c.growRetryDelay, minGrowWait)
	c.headroomBytes = cmp.Or(c.headroomBytes, defaultHeadroomBytes)
	if c.bounceBuffers == nil {
		c.bounceBuffers = &bouncePool{}
	}

	if c.index == nil {
		c.index = vfs.Default
	}
	if c.volume == nil {
		c.volume = &diskVolume{dir: c.Dir, direct: true, bounceBuffers: c.bounceBuffers}
	}
	if len(errs) > 0 {
		return c, fmt.Errorf("nvme tier: %w: %w", errors.Join(errs...), paging.ErrInvalid)
	}
	return c, nil
}
