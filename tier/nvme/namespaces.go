package nvme

import (
	"fmt"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/pebbledb"
)

// namespace is a registered namespace with its id, which costs a hash.
type namespace struct {
	id paging.NamespaceID
	ns *paging.Namespace
}

// setNamespaces takes over what the index holds, at Open.
func (t *Tier) setNamespaces(known *registered) {
	for number, ns := range known.found {
		t.addNamespaceLocked(number, ns.ID(), ns)
	}
	t.nextNumber = known.next
}

func (t *Tier) addNamespaceLocked(number uint32, id paging.NamespaceID, ns *paging.Namespace) {
	t.namespaces[number] = namespace{id: id, ns: ns}
	if _, ok := t.numbers[id]; !ok {
		t.numbers[id] = number
	}
	for _, part := range ns.Layout.Parts {
		t.raiseSegmentLocked(int64(part.PageBytes))
	}
}

// writeNamespace runs write, which changes a namespace in the index. One runs at a
// time; if the disk does not answer it within Config.HangAfter it is left alone, and
// no other begins before it has ended.
func (t *Tier) writeNamespace(bypassed <-chan struct{}, write func() error) error {
	late := time.NewTimer(t.cfg.HangTimeout)
	defer late.Stop()
	done := make(chan error, 1)
	begin := t.naming
	for {
		select {
		case begin <- struct{}{}:
			begin = nil
			go func() { // owner: the index; ends when the disk answers or the index is cut off; one
				clock := &t.busy[writeDepth+2]
				clock.begin()
				err := write()
				clock.end()
				<-t.naming
				done <- err
			}()
		case err := <-done:
			return err
		case <-bypassed:
			return pebbledb.ErrStopped
		case <-t.closing:
			return paging.ErrClosed
		case <-late.C:
			return fmt.Errorf("the disk has not answered a write for %v", t.cfg.HangTimeout)
		}
	}
}

// PutNamespace implements tier.Durable. Two calls at once for one namespace may
// use two numbers for it, which does no harm.
func (t *Tier) PutNamespace(ns *paging.Namespace) error {
	id := ns.ID()
	t.mu.Lock()
	if t.state != tier.Loading {
		if err := t.stateErrorLocked(); err != nil {
			t.mu.Unlock()
			return err
		}
	}
	if _, ok := t.numbers[id]; ok {
		t.mu.Unlock()
		return nil
	}
	number, stop := t.nextNumber, t.bypassed
	t.nextNumber++
	t.mu.Unlock()

	encoded := paging.EncodeNamespace(ns)
	kept, err := paging.DecodeNamespace(encoded)
	if err != nil {
		return fmt.Errorf("put namespace %s: %w", id.Short(), err)
	}
	if err := t.writeNamespace(stop, func() error { return t.manifest.putNamespace(number, encoded) }); err != nil {
		return fmt.Errorf("put namespace %s: %w: %w", id.Short(), err, paging.ErrUnavailable)
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.addNamespaceLocked(number, id, kept)
	return nil
}

// DropNamespace implements tier.Durable. Records that still name it are dropped
// by the next Recover. A number is never used again, so that a later PutNamespace may
// overtake write.
func (t *Tier) DropNamespace(id paging.NamespaceID) (write func() error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	var numbers []uint32
	for number, n := range t.namespaces {
		if n.id == id {
			numbers = append(numbers, number)
		}
	}
	if len(numbers) == 0 {
		return func() error { return nil }
	}
	if err := t.stateErrorLocked(); err != nil {
		return func() error { return err }
	}
	delete(t.numbers, id)
	for _, number := range numbers {
		delete(t.namespaces, number)
	}
	stop := t.bypassed
	return func() error {
		for _, number := range numbers {
			if err := t.writeNamespace(stop, func() error { return t.manifest.dropNamespace(number) }); err != nil {
				return fmt.Errorf("drop namespace %s: %w: %w", id.Short(), err, paging.ErrUnavailable)
			}
		}
		return nil
	}
}

// Namespaces implements tier.Durable.
func (t *Tier) Namespaces() []*paging.Namespace {
	t.mu.Lock()
	defer t.mu.Unlock()
	list := make([]*paging.Namespace, 0, len(t.numbers))
	for _, number := range t.numbers {
		list = append(list, t.namespaces[number].ns)
	}
	return list
}
