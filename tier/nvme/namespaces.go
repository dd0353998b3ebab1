package nvme

import (
	"fmt"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/pebbledb"
)

// namespaceKey identifies one generation of a namespace. Each has its own number in the index.
type namespaceKey struct {
	id         paging.NamespaceID
	generation uint64
}

func namespaceKeyOf(p *tier.Page) namespaceKey { return namespaceKey{p.ID.Namespace, p.Generation} }

// namespace is a registered namespace.
type namespace struct {
	namespaceKey
	ns *paging.Namespace
}

// setNamespaces installs the namespaces that Open read from the index.
func (t *Tier) setNamespaces(known *registered) {
	for number, ns := range known.found {
		t.addNamespaceLocked(number, namespaceKey{ns.ID(), ns.Generation}, ns.Namespace)
	}
	t.nextNumber = known.next
}

func (t *Tier) addNamespaceLocked(number uint32, key namespaceKey, ns *paging.Namespace) {
	t.namespaces[number] = namespace{namespaceKey: key, ns: ns}
	if _, ok := t.numbers[key]; !ok {
		t.numbers[key] = number
	}
	for _, part := range ns.Layout.Parts {
		t.raiseSegmentLocked(int64(part.PageBytes))
	}
}

// writeNamespace runs one namespace update at a time. An update that exceeds HangTimeout is
// abandoned, but blocks later ones until it ends.
func (t *Tier) writeNamespace(bypassed <-chan struct{}, write func() error) error {
	timeout := time.NewTimer(t.cfg.HangTimeout)
	defer timeout.Stop()

	done := make(chan error, 1)
	acquire := t.namespaceSem
	for {
		select {
		case acquire <- struct{}{}:
			acquire = nil
			go func() { // may outlive this call if the disk hangs
				clock := &t.busy[t.cfg.WriteDepth+2]
				clock.begin()
				err := write()
				clock.end()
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

// PutNamespace implements tier.Durable. Concurrent calls for one namespace may assign it two
// numbers, which is harmless.
func (t *Tier) PutNamespace(ns *paging.Namespace, generation uint64) error {
	id := ns.ID()
	key := namespaceKey{id, generation}
	t.mu.Lock()
	if t.state != tier.Loading {
		if err := t.stateErrorLocked(); err != nil {
			t.mu.Unlock()
			return err
		}
	}

	if _, ok := t.numbers[key]; ok {
		t.mu.Unlock()
		return nil
	}

	number := t.nextNumber
	stop := t.bypassed
	t.nextNumber++
	t.mu.Unlock()

	// The round trip gives us a private copy.
	encoded := paging.EncodeNamespace(ns)
	clone, err := paging.DecodeNamespace(encoded)
	if err != nil {
		return fmt.Errorf("put namespace %s: %w", id.Short(), err)
	}
	put := func() error { return t.manifest.putNamespace(number, generation, encoded) }
	if err := t.writeNamespace(stop, put); err != nil {
		return fmt.Errorf("put namespace %s: %w: %w", id.Short(), err, paging.ErrUnavailable)
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	t.addNamespaceLocked(number, key, clone)
	return nil
}

// DropNamespace implements tier.Durable. The next Recover drops any records that still refer to it.
// Numbers are never reused, so a later PutNamespace may safely overtake write.
func (t *Tier) DropNamespace(id paging.NamespaceID, generation uint64) (write func() error) {
	t.mu.Lock()
	defer t.mu.Unlock()

	key := namespaceKey{id, generation}
	var numbers []uint32
	for number, n := range t.namespaces {
		if n.namespaceKey == key {
			numbers = append(numbers, number)
		}
	}

	if len(numbers) == 0 {
		return func() error { return nil }
	}
	if err := t.stateErrorLocked(); err != nil {
		return func() error { return err }
	}

	delete(t.numbers, key)
	for _, number := range numbers {
		delete(t.namespaces, number)
	}

	stop := t.bypassed
	return func() error {
		for _, number := range numbers {
			drop := func() error { return t.manifest.dropNamespace(number, generation) }
			if err := t.writeNamespace(stop, drop); err != nil {
				return fmt.Errorf("drop namespace %s: %w: %w", id.Short(), err, paging.ErrUnavailable)
			}
		}
		return nil
	}
}

// Namespaces implements tier.Durable.
func (t *Tier) Namespaces() []tier.StoredNamespace {
	t.mu.Lock()
	defer t.mu.Unlock()
	list := make([]tier.StoredNamespace, 0, len(t.numbers))
	for key, number := range t.numbers {
		list = append(list, tier.StoredNamespace{Namespace: t.namespaces[number].ns, Generation: key.generation})
	}
	return list
}
