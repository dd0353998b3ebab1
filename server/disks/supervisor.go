package disks

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/cenkalti/backoff/v5"
	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/datadir"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/nvme"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/writebudget"
)

// Backoff range for retrying a failed disk. The backoff only resets once the disk has stayed in
// service for maxRetryWait.
const (
	minRetryWait = time.Second
	maxRetryWait = time.Minute
)

// monitoredDriver is a driver that reports I/O statistics and signals when its disk has failed, as
// nvme.Tier does.
type monitoredDriver interface {
	IO() storage.IO
	Lost() <-chan error
}

var _ monitoredDriver = (*nvme.Tier)(nil)

// supervisor keeps one disk in service. Its goroutine, run, opens the disk, attaches it to the
// hierarchy and waits for it to fail. It then detaches the disk and starts over after a backoff.
type supervisor struct {
	index    int // index into tier.Config.Disks
	cfg      nvme.Config
	open     OpenFunc
	hier     *tier.Hierarchy
	budget   *writebudget.Budget
	loaded   chan struct{} // closed after the first attempt to attach
	closeErr error         // set before run returns

	// mu guards the fields below. Only the run goroutine changes this group, so it may read them
	// without the lock.
	mu       sync.Mutex
	driver   storage.Durable // nil while closed
	attached bool
	failure  string // why the disk is out of service, or ""
	resets   int64
	failures int64
	pastIO   storage.IO // counters of the drivers that were closed
	fsBytes  int64      // see Status.FileSystemBytes

	progress float64 // of loading the index, from 0 to 1; guarded by mu
}

// run attaches the disk, and reattaches it after each failure, until ctx ends.
func (s *supervisor) run(ctx context.Context) {
	// Signal the end of the first attempt even if it fails, so that a bad disk does not block
	// startup.
	markLoaded := sync.OnceFunc(func() { close(s.loaded) })
	defer markLoaded()

	retry := backoff.ExponentialBackOff{InitialInterval: minRetryWait, MaxInterval: maxRetryWait, Multiplier: 2}
	for ctx.Err() == nil {
		err := s.attachOrReset(ctx)
		if err == nil {
			markLoaded()
			attachedAt := time.Now()
			err = s.awaitFailure(ctx)

			// A disk that keeps failing soon after it is attached must not reset the backoff.
			if time.Since(attachedAt) > maxRetryWait {
				retry.Reset()
			}
		}
		if ctx.Err() != nil || errors.Is(err, paging.ErrClosed) {
			break
		}

		// The disk could not be attached, or has failed since. Take it out of service and retry.
		s.hier.DetachDisk(s.index)
		s.recordFailure(err)
		markLoaded()
		if err := s.closeDriver(); err != nil {
			s.cfg.Logger.Debug("a failed disk did not close cleanly", "error", err)
		}

		select {
		case <-time.After(retry.NextBackOff()):
		case <-ctx.Done():
		}
	}
	s.closeErr = s.closeDriver()
}

// attachOrReset attaches the disk. A driver that reports paging.ErrCorrupt wipes itself when it is
// closed, so a second attempt starts empty.
func (s *supervisor) attachOrReset(ctx context.Context) error {
	err := s.attach(ctx)
	if !errors.Is(err, paging.ErrCorrupt) {
		return err
	}

	s.cfg.Logger.Warn("resetting the disk", "reason", errors.Join(err, s.closeDriver()))
	s.mu.Lock()
	s.resets++
	s.mu.Unlock()
	return s.attach(ctx)
}

// attach opens the driver and loads its index. The driver stays open even if loading fails.
func (s *supervisor) attach(ctx context.Context) error {
	start := time.Now()
	cfg := s.cfg
	cfg.ProbeFirst = s.failures > 0
	driver, err := s.open(ctx, cfg)
	if err != nil {
		return err
	}
	fsBytes := fileSystemBytes(cfg.Dir)

	// Record the driver before loading, so that closeDriver closes it if loading fails.
	s.mu.Lock()
	s.driver = driver
	s.fsBytes = fsBytes
	s.progress = 0
	s.mu.Unlock()
	if err := s.hier.AttachDisk(ctx, s.index, driver, s.reportProgress); err != nil {
		return err
	}

	s.mu.Lock()
	s.attached = true
	s.failure = ""
	s.mu.Unlock()
	s.cfg.Logger.Info("disk is ready", "pages", driver.Usage().Pages, "took", time.Since(start).Round(time.Millisecond))
	return nil
}

// fileSystemBytes returns the size of the file system at path, or 0 if it is unknown or in memory.
func fileSystemBytes(path string) int64 {
	var st unix.Statfs_t
	if err := unix.Statfs(path, &st); err != nil || st.Type == unix.TMPFS_MAGIC {
		return 0
	}
	return int64(st.Blocks) * st.Frsize
}

// reportProgress records the progress of loading the index, and logs it every 10%.
func (s *supervisor) reportProgress(done, total int64) {
	progress := float64(done) / float64(max(total, 1))
	s.mu.Lock()
	newTenth := int(10*progress) > int(10*s.progress)
	s.progress = progress
	s.mu.Unlock()

	if newTenth && done < total {
		s.cfg.Logger.Info("loading the disk index", "pages", done, "estimated_total", total)
	}
}

// awaitFailure waits until the attached disk fails or ctx ends, and returns the cause.
func (s *supervisor) awaitFailure(ctx context.Context) error {
	var lost <-chan error
	if driver, ok := s.driver.(monitoredDriver); ok {
		lost = driver.Lost()
	}

	select {
	case err := <-lost:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// recordFailure marks the disk as out of service. Failed retries are not counted again, and are
// logged only if the reason changes.
func (s *supervisor) recordFailure(cause error) {
	reason := datadir.WithRemediation(s.cfg.Dir, cause).Error()
	if reason != s.failure {
		s.cfg.Logger.Error("disk failed; serving without it and retrying", "reason", reason)
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	if s.failure == "" {
		s.failures++
	}
	s.failure = reason
	s.attached = false
}

// closeDriver closes the driver, if it is open, and keeps its I/O counters.
func (s *supervisor) closeDriver() error {
	driver := s.driver
	if driver == nil {
		return nil
	}

	s.mu.Lock()
	if driver, ok := driver.(monitoredDriver); ok {
		addCounters(&s.pastIO, driver.IO())
	}
	s.driver = nil
	s.attached = false
	s.mu.Unlock()
	return driver.Close()
}

// status returns the disk's current status. It may be called from any goroutine.
func (s *supervisor) status() Status {
	s.mu.Lock()
	defer s.mu.Unlock()

	status := Status{Path: s.cfg.Dir, LoadedFraction: 1, Resets: s.resets, Failures: s.failures}
	status.FileSystemBytes = s.fsBytes
	status.WriteBudgetSpent, status.WriteBudgetBytes = s.budget.Usage(time.Now())
	if driver, ok := s.driver.(monitoredDriver); ok {
		status.IO = driver.IO()
	}
	addCounters(&status.IO, s.pastIO)

	switch {
	case s.attached:
		status.Usage = s.driver.Usage()
	case s.failure != "":
		status.Usage = storage.Usage{State: storage.Failed, Reason: s.failure}
	default:
		status.Usage = storage.Usage{State: storage.Loading, BudgetBytes: s.cfg.BudgetBytes}
		status.LoadedFraction = min(s.progress, 0.99) // the total is only an estimate
	}
	return status
}
