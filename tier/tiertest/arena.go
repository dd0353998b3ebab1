package tiertest

import (
	"context"
	"sync"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
)

// AdaptArena returns a Driver that stores pages in slots that it allocates for tenant, so that the
// conformance suite can exercise an arena. The Driver ignores contexts and trusts the arguments of
// Store.
func AdaptArena(a storage.Arena, tenant string) Driver {
	if device, ok := a.(storage.Device); ok {
		return &deviceDriver{Device: device, tenant: tenant}
	}
	return &hostDriver{Arena: a, tenant: tenant}
}

// hostDriver adapts an arena whose slots the CPU reads and writes through Bytes.
type hostDriver struct {
	storage.Arena

	tenant  string
	closeMu sync.RWMutex // read-locked while a slice from Bytes is in use, because Close unmaps it
}

// Store implements Driver.
func (d *hostDriver) Store(
	_ context.Context,
	pages []storage.Page,
	src [][]byte,
	owners []uint32,
	refs []storage.Ref,
) error {
	d.closeMu.RLock()
	defer d.closeMu.RUnlock()

	return allocAndFill(d, d.tenant, pages, owners, refs, func(i int) error {
		copy(d.Bytes(refs[i], pages[i].Bytes), src[i])
		return nil
	})
}

// Load implements Driver.
func (d *hostDriver) Load(_ context.Context, p storage.Page, r storage.Ref, dst []byte) error {
	d.closeMu.RLock()
	defer d.closeMu.RUnlock()

	switch {
	case d.Usage().State == storage.Closed:
		return paging.ErrClosed
	case len(dst) != int(p.Bytes):
		return paging.ErrInvalid
	case paging.CopyChecksum(dst, d.Bytes(r, p.Bytes)) != p.Checksum:
		return paging.ErrCorrupt
	}
	return nil
}

// Close implements storage.Tier.
func (d *hostDriver) Close() error {
	d.closeMu.Lock()
	defer d.closeMu.Unlock()
	return d.Arena.Close()
}

// deviceDriver adapts an arena in device memory. It needs no lock, because a Device's Close waits
// for running transfers.
type deviceDriver struct {
	storage.Device

	tenant string
}

// Store implements Driver.
func (d *deviceDriver) Store(
	_ context.Context,
	pages []storage.Page,
	src [][]byte,
	owners []uint32,
	refs []storage.Ref,
) error {
	return allocAndFill(d, d.tenant, pages, owners, refs, func(i int) error {
		errs := make([]error, 1)
		d.Fill(pages[i:i+1], src[i:i+1], refs[i:i+1], errs)
		return errs[0]
	})
}

// Load implements Driver.
func (d *deviceDriver) Load(_ context.Context, p storage.Page, r storage.Ref, dst []byte) error {
	errs := make([]error, 1)
	d.LoadAll([]storage.Page{p}, []storage.Ref{r}, [][]byte{dst}, errs)
	return errs[0]
}

// allocAndFill allocates refs[i] for each page and then calls fill(i). A page for which either step
// fails gets ref 0. It returns the last error.
func allocAndFill(
	a storage.Arena,
	tenant string,
	pages []storage.Page,
	owners []uint32,
	refs []storage.Ref,
	fill func(i int) error,
) error {
	var lastErr error
	for i, p := range pages {
		var err error
		if refs[i], err = a.Alloc(tenant, p.Bytes, owners[i], storage.AnyNUMANode); err != nil {
			refs[i], lastErr = 0, err
		} else if err := fill(i); err != nil {
			a.Free(refs[i])
			refs[i], lastErr = 0, err
		}
	}
	return lastErr
}
