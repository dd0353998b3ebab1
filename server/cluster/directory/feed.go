package directory

import (
	"context"
	"sync"
)

// maxFeedNames limits the queued session names. On overflow, the feed reports that all sessions may
// have changed.
const maxFeedNames = 1 << 16

// SessionFeed reports which sessions have changed in the local replica.
type SessionFeed struct {
	signal chan struct{} // signalled when there are changes
	mu     struct {
		sync.Mutex
		names map[string]struct{}
		all   bool // any session may have changed
	}
}

func newSessionFeed() *SessionFeed {
	f := &SessionFeed{signal: make(chan struct{}, 1)}
	f.mu.names = map[string]struct{}{}
	return f
}

// SessionFeed returns the replica's feed, which supports a single reader.
func (d *Directory) SessionFeed() *SessionFeed { return d.feed }

// add reports that the named sessions have changed.
func (f *SessionFeed) add(names []string) {
	f.mu.Lock()
	for _, name := range names {
		if f.mu.all || len(f.mu.names) >= maxFeedNames {
			f.mu.all = true
			clear(f.mu.names)
			break
		}
		f.mu.names[name] = struct{}{}
	}
	f.mu.Unlock()
	f.wake()
}

// addAll reports that the whole state was replaced.
func (f *SessionFeed) addAll() {
	f.mu.Lock()
	f.mu.all = true
	clear(f.mu.names)
	f.mu.Unlock()
	f.wake()
}

// wake unblocks Next.
func (f *SessionFeed) wake() {
	select {
	case f.signal <- struct{}{}:
	default:
	}
}

// Next blocks until sessions are created, changed or removed, or until ctx ends. It returns their
// names in no particular order, or sets all if any session may have changed. The changes are already
// visible to Read.
func (f *SessionFeed) Next(ctx context.Context) (names []string, all bool, err error) {
	select {
	case <-f.signal:
	case <-ctx.Done():
		return nil, false, ctx.Err()
	}

	f.mu.Lock()
	defer f.mu.Unlock()

	names = make([]string, 0, len(f.mu.names))
	all = f.mu.all
	for name := range f.mu.names {
		names = append(names, name)
	}

	clear(f.mu.names)
	f.mu.all = false
	return names, all, nil
}
