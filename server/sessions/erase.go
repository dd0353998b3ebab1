package sessions

import (
	"sync"
	"time"

	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
)

// eraseRetryDelay is the pause after a failed erase.
const eraseRetryDelay = 10 * time.Second

// eraser removes the names and block hashes of closed sessions from the Store's files after each
// purge.
type eraser struct {
	hashes *hashStore

	mu         sync.Mutex
	generation uint64 // of the last purge that is complete
	err        error  // why the latest attempt failed
}

// Erased returns the generation of the last purge whose sessions have left the Store's files, and
// the error that keeps a later one from completing.
func (s *Service) Erased() (generation uint64, err error) {
	s.eraser.mu.Lock()
	defer s.eraser.mu.Unlock()
	return s.eraser.generation, s.eraser.err
}

// eraseLoop follows the purges in the local replica until the Service is closed.
func (e *eraser) eraseLoop() {
	h := e.hashes
	erased := h.cfg.Store.ErasedGeneration()
	var err error
	for {
		e.mu.Lock()
		e.generation, e.err = erased, err
		e.mu.Unlock()

		delay := maintenanceInterval
		if err != nil && h.ctx.Err() == nil {
			h.log.Warn("failed to erase purged sessions; will retry", "error", err)
			delay = eraseRetryDelay
		}
		select {
		case <-h.ctx.Done():
			return
		case <-time.After(delay):
		}

		var latest uint64
		h.directory().Read(func(dir *dirstate.State) { latest = dir.Purges().Latest() })
		if latest <= erased {
			continue
		}
		if err = e.erase(latest); err == nil {
			erased = latest
		}
	}
}

// erase deletes the hashes of all closed sessions, and then scrubs the Store.
func (e *eraser) erase(generation uint64) error {
	h := e.hashes

	// A session that is not stored yet may have a write in progress, which holds its lock.
	names := map[string]bool{}
	for _, fullName := range h.cachedSessions() {
		names[fullName] = true
	}
	if err := h.cfg.Store.Each(func(fullName string, _ uint64) { names[fullName] = true }); err != nil {
		return err
	}

	for fullName := range names {
		if err := e.dropClosed(fullName); err != nil {
			return err
		}
	}
	return h.cfg.Store.Scrub(h.ctx, generation)
}

// dropClosed deletes the hashes that closed sessions have stored under a name.
func (e *eraser) dropClosed(fullName string) error {
	h := e.hashes
	_, release, err := h.lockSession(h.ctx, fullName)
	if err != nil {
		return err
	}
	defer func() {
		release()
		if ownerOf(h.records.get(fullName)) != h.cfg.Self {
			h.evict(fullName)
		}
	}()

	before := h.closedBefore(fullName)
	epochs, err := h.cfg.Store.Epochs(fullName)
	if err != nil || len(epochs) == 0 || epochs[0] >= before {
		return err
	}
	return h.cfg.Store.Drop(fullName, before)
}

// closedBefore returns the epoch below which a name belongs to closed sessions. That holds even if the
// replica lags, because a session that is opened later starts at a higher epoch.
func (h *hashStore) closedBefore(fullName string) (epoch uint64) {
	h.directory().Read(func(dir *dirstate.State) {
		epoch = dir.ClosedEpoch() + 1
		if rec, open := dir.Session(fullName); open {
			epoch = rec.GetFirstEpoch()
		}
	})
	return epoch
}
