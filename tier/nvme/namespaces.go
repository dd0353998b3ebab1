package nvme

import (
	"fmt"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/pebbledb"
	"github.com/kvtier/kvtier/tier/storage"
)

// A page record refers to its namespace by a 32-bit number instead of the full ID. This file
// assigns those numbers and persists them in the index.

// namespaceKey identifies one generation of a namespace. Each has its own number in the index.
type namespaceKey struct {
	id         paging.NamespaceID
	generation uint64
}

func namespaceKeyOf(p *storage.Page) namespaceKey { return namespaceKey{p.ID.Namespace, p.Generation} }

// namespace is a registered namespace.
type namespace struct {
	namespaceKey
	ns *paging.Namespace
}

// setNamespaces installs the namespaces that Open read from the index.
func (t *Tier) setNamespaces(stored *storedNamespaces) {
	for number, ns := range stored.byNumber {
		t.addNamespaceLocked(number, namespaceKey{ns.ID(), ns.Generation}, ns.Namespace)
	}
	t.nextNamespaceNumber = stored.next
}

// addNamespaceLocked registers a namespace under a number, and makes future segments large enough
// for its pages.
func (t *Tier) addNamespaceLocked(number uint32, key namespaceKey, ns *paging.Namespace) {
	t.namespaces[number] = namespace{namespaceKey: key, ns: ns}
	if _, ok := t.namespaceNumbers[key]; !ok {
		t.namespaceNumbers[key] = number
	}
	for _, part := range ns.Layout.Parts {
		t.raiseSegmentSizeLocked(int64(part.PageBytes))
	}
}

// writeNamespace runs one namespace update at a time. An update that exceeds HangTimeout is
// abandoned, but blocks later ones until it ends.
func (t *Tier) writeNamespace(bypassed <-chan struct{}, write func() error) error {
	timeout := time.NewTimer(t.cfg.HangTimeout)
	defer timeout.Stop()

	// One loop waits first for the semaphore and then for the write, so that a bypass, Close or the
	// timeout can interrupt either stage.
	done := make(chan error, 1)
	acquire := t.namespaceSem
	for {
		select {
		case acquire <- struct{}{}:
			acquire = nil // disables this case, so that the write starts only once
			go func() {   // may outlive this call if the disk hangs
				timer := &t.writeTimers[t.cfg.WriteDepth+namespaceTimer]
				timer.begin()
				err := write()
				timer.end()
				<-t.namespaceSem
				done <- err
			}()
		case err := <-done:
			return err
		case <-bypassed:
			return pebbledb.ErrStopped
		case <-t.closing:
			return paging.ErrClosed
		case <-timeout.C:
			return fmt.Errorf("a disk write has been hung for %v", t.cfg.HangTimeout)
		}
	}
}

// PutNamespace implements storage.Durable. Concurrent calls for one namespace may assign it two
// numbers, which is harmless.
func (t *Tier) PutNamespace(ns *paging.Namespace, generation uint64) error {
	id := ns.ID()
	key := namespaceKey{id, generation}
	t.mu.Lock()
	if t.state != storage.Loading {
		if err := t.stateErrorLocked(); err != nil {
			t.mu.Unlock()
			return err
		}
	}

	if _, ok := t.namespaceNumbers[key]; ok {
		t.mu.Unlock()
		return nil
	}

	// Take the number under the lock, and write it to the index after unlocking. A failed write
	// leaves the number unused.
	number := t.nextNamespaceNumber
	bypassed := t.bypassed
	t.nextNamespaceNumber++
	t.mu.Unlock()

	// Decoding the encoded namespace yields a copy that the caller cannot modify.
	encoded := paging.EncodeNamespace(ns)
	clone, err := paging.DecodeNamespace(encoded)
	if err != nil {
		return fmt.Errorf("put namespace %s: %w", id.Short(), err)
	}
	put := func() error { return t.index.putNamespace(number, generation, encoded) }
	if err := t.writeNamespace(bypassed, put); err != nil {
		return fmt.Errorf("put namespace %s: %w: %w", id.Short(), err, paging.ErrUnavailable)
	}

	// Store can only use the namespace from here on, so no page record ever refers to a number that
	// is not durable.
	t.mu.Lock()
	defer t.mu.Unlock()
	t.addNamespaceLocked(number, key, clone)
	return nil
}

// DropNamespace implements storage.Durable. It removes the namespace from memory, and returns a
// function that deletes it from the index. The next Recover drops any records that still refer to
// it. Numbers are never reused, so a later PutNamespace may safely run before that function.
func (t *Tier) DropNamespace(id paging.NamespaceID, generation uint64) (write func() error) {
	t.mu.Lock()
	defer t.mu.Unlock()

	// Concurrent PutNamespace calls may have given the namespace several numbers.
	key := namespaceKey{id, generation}
	var namespaceNumbers []uint32
	for number, n := range t.namespaces {
		if n.namespaceKey == key {
			namespaceNumbers = append(namespaceNumbers, number)
		}
	}

	if len(namespaceNumbers) == 0 {
		return func() error { return nil }
	}
	if err := t.stateErrorLocked(); err != nil {
		return func() error { return err }
	}

	delete(t.namespaceNumbers, key)
	for _, number := range namespaceNumbers {
		delete(t.namespaces, number)
	}

	bypassed := t.bypassed
	return func() error {
		for _, number := range namespaceNumbers {
			drop := func() error { return t.index.dropNamespace(number, generation) }
			if err := t.writeNamespace(bypassed, drop); err != nil {
				return fmt.Errorf("drop namespace %s: %w: %w", id.Short(), err, paging.ErrUnavailable)
			}
		}
		return nil
	}
}

// Namespaces implements storage.Durable.
func (t *Tier) Namespaces() []storage.StoredNamespace {
	t.mu.Lock()
	defer t.mu.Unlock()
	list := make([]storage.StoredNamespace, 0, len(t.namespaceNumbers))
	for key, number := range t.namespaceNumbers {
		list = append(list, storage.StoredNamespace{Namespace: t.namespaces[number].ns, Generation: key.generation})
	}
	return list
}
