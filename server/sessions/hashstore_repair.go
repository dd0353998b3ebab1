package sessions

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/cenkalti/backoff/v5"
	"golang.org/x/sync/errgroup"

	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
)

const (
	restoreTimeout       = 30 * time.Second // per session
	maxRestoreRetryDelay = 30 * time.Second
)

// hashRepairer restores the hashes that this node should have, as a session's owner or backup, but
// has lost.
//
// Not all damage causes an error: Pebble treats a truncated or deleted log as an ordinary crash. So
// the Store is compared with the directory after every start, and after either has been replaced.
type hashRepairer struct {
	*hashStore

	compared atomic.Bool            // the Store has been compared with the directory since the start
	restored atomic.Int64           // number of sessions restored
	missing  atomic.Int64           // sessions that are yet to be restored
	storeErr atomic.Pointer[string] // why the Store is unusable, if it is
}

// repairLoop looks for missing hashes and restores them, with backoff, until the service closes.
func (r *hashRepairer) repairLoop() {
	tick := time.NewTicker(maintenanceInterval)
	defer tick.Stop()

	delays := backoff.ExponentialBackOff{InitialInterval: time.Second, Multiplier: 2, MaxInterval: maxRestoreRetryDelay}
	comparedReplacements := int64(-1) // the number of replacements at the last comparison
	var missing []string
	var retryAt time.Time
	for {
		select {
		case <-r.ctx.Done():
			return
		case <-tick.C:
		}

		// Nothing can be restored into an unusable Store, and a replica that is behind would report
		// the wrong sessions as missing.
		if err := r.cfg.Store.RepairIfDamaged(); err != nil {
			r.storeErr.Store(new(err.Error()))
			continue
		}
		r.storeErr.Store(nil)
		if !r.isCaughtUp() {
			continue
		}

		// A comparison reads the hashes of every session that relies on this node, so repeat it
		// only when the Store or the replica has been replaced.
		replacements := r.cfg.Store.Resets() + r.directory().Status().Rebuilds
		if replacements != comparedReplacements {
			comparedReplacements = replacements
			missing = r.findMissing()
			retryAt = time.Time{}
			delays.Reset()
		}
		r.missing.Store(int64(len(missing)))
		r.compared.Store(true)

		if len(missing) > 0 && !time.Now().Before(retryAt) {
			// Only the first attempt after a comparison logs its failure.
			missing = r.restoreAll(missing, retryAt.IsZero())
			retryAt = time.Now().Add(delays.NextBackOff())
		}
	}
}

// isRequiredHere reports whether a record, which may be nil, has blocks and names this node as its
// owner or backup.
func (r *hashRepairer) isRequiredHere(rec *dirstate.Session) bool {
	return rec.GetChain().GetBlocks() > 0 && (ownerOf(rec) == r.cfg.Self || bytes.Equal(rec.GetBackup(), r.cfg.Self[:]))
}

// isStored reports whether the Store has all hashes of a record.
func (r *hashRepairer) isStored(rec *dirstate.Session) bool {
	end := decodeChainEnd(rec.GetChain())
	stored, err := r.cfg.Store.Hashes(rec.GetSession(), rec.GetEpoch())
	return err == nil && paging.VerifiedPrefix(stored, end) == end.Blocks
}

// findMissing returns the sessions whose stored hashes do not verify against their records.
func (r *hashRepairer) findMissing() (sessionNames []string) {
	// Collect the records first, so that the Store is not read under the directory's lock.
	var required []*dirstate.Session
	r.eachSession(func(rec *dirstate.Session) {
		if r.isRequiredHere(rec) {
			required = append(required, rec)
		}
	})

	for _, rec := range required {
		if r.ctx.Err() != nil {
			return nil
		}
		if !r.isStored(rec) {
			sessionNames = append(sessionNames, rec.GetSession())
		}
	}
	return sessionNames
}

// restoreAll restores the named sessions and returns those that failed.
func (r *hashRepairer) restoreAll(sessionNames []string, logFailure bool) (failed []string) {
	// The group has no context, so one failure does not stop the other sessions.
	errs := make([]error, len(sessionNames))
	var running errgroup.Group
	running.SetLimit(maxConcurrentRepairs)
	for i, fullName := range sessionNames {
		running.Go(func() error {
			if errs[i] = r.restore(fullName); errs[i] == nil {
				r.missing.Add(-1)
			}
			return errs[i]
		})
	}
	firstErr := running.Wait()

	for i, err := range errs {
		if err != nil {
			failed = append(failed, sessionNames[i])
		}
	}
	if done := len(sessionNames) - len(failed); done > 0 {
		r.log.Warn("restored session hashes that were missing from the store", "sessions", done)
	}
	if firstErr != nil && logFailure && r.ctx.Err() == nil {
		r.log.Error("cannot restore session hashes; retrying", "sessions", len(failed), "error", firstErr)
	}
	return failed
}

// restore stores a session's hashes, taken from memory, an earlier epoch or another node.
func (r *hashRepairer) restore(fullName string) error {
	// The session may have been closed, migrated or given another backup since the comparison.
	rec := r.records.get(fullName)
	if !r.isRequiredHere(rec) {
		return nil
	}

	ctx, cancel := context.WithTimeout(r.ctx, restoreTimeout)
	defer cancel()

	hashes, err := r.readAll(ctx, rec)
	if err != nil {
		return err
	}

	// The session may have been closed and reopened with another chain since rec was read.
	end := decodeChainEnd(rec.GetChain())
	if paging.VerifiedPrefix(hashes, end) < end.Blocks {
		return errSessionChanged
	}

	// The session lock serializes this write with appends and with backup writes.
	_, release, err := r.lockSession(ctx, fullName)
	if err != nil {
		return err
	}

	err = r.cfg.Store.PutIfChanged(fullName, rec.GetEpoch(), 0, hashes[:end.Blocks])
	release()
	if ownerOf(rec) != r.cfg.Self {
		r.evict(fullName)
	}
	if err != nil {
		return err
	}

	// The write may have overwritten hashes that were appended in the meantime. If so, the session
	// must be restored again.
	latest := r.records.get(fullName)
	if r.isRequiredHere(latest) && !isSameVersion(rec, latest) && !r.isStored(latest) {
		return errSessionChanged
	}
	r.restored.Add(1)
	return nil
}

var errSessionChanged = errors.New("the session changed while its hashes were restored")

// Problems describes damage to the stored hashes that has not been repaired yet.
func (s *Service) Problems() (out []string) {
	if err := s.repairer.storeErr.Load(); err != nil {
		out = append(out, "sessions: the hash store is unusable: "+*err)
	}
	if n := s.repairer.missing.Load(); n > 0 {
		out = append(out, fmt.Sprintf("sessions: the block hashes of %s are missing here and are being restored "+
			"from other nodes; if this persists, start any stopped nodes, or reopen the sessions with the "+
			"engine's chain, or close them", units.Count(int(n), "session")))
	}
	return out
}
