package transport

import (
	"encoding/binary"
	"fmt"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
)

// Terms says what the requester will do with pages. It is zero unless their tenant has limits there, which
// implies that all nodes understand it.
type Terms struct {
	Limits tier.Limits
	IsCopy bool // no engine has asked for the pages, so the read must not renew their age
}

// Bits in the offset field of a frameRequest. Its index field holds the maximum age.
const (
	termRAMOnly = 1
	termIsCopy  = 2
)

// lastUseBytes is the size of one block's entry in a frameLastUses.
const lastUseBytes = 4

func (t Terms) putIn(h *header) {
	h.index = t.Limits.MaxAgeSeconds
	if t.Limits.RAMOnly {
		h.offset |= termRAMOnly
	}
	if t.IsCopy {
		h.offset |= termIsCopy
	}
}

func termsIn(h *header) Terms {
	return Terms{tier.Limits{MaxAgeSeconds: h.index, RAMOnly: h.offset&termRAMOnly != 0}, h.offset&termIsCopy != 0}
}

// encodeLastUses returns the payload of a frameLastUses, or nil if the requester needs none.
func encodeLastUses(r *PageRequest, pages Pages) []byte {
	if r.Terms.Limits.MaxAgeSeconds == 0 {
		return nil
	}
	b := make([]byte, lastUseBytes*len(r.Blocks))
	for i, block := range r.blockIndexes {
		binary.LittleEndian.PutUint32(b[lastUseBytes*block:], pages.Page(i).LastUsed)
	}
	return b
}

func (d *download) handleLastUsesFrame(h *header) (err error) {
	if d.payload, err = readPayload(d.conn, h, d.payload); err != nil {
		return err
	}
	b, err := d.lookupBatch(h.request)
	if err != nil {
		return err
	}
	if len(d.payload) != lastUseBytes*len(b.req.Blocks) {
		return fmt.Errorf("%d bytes of last uses for %d blocks: %w",
			len(d.payload), len(b.req.Blocks), paging.ErrInvalid)
	}

	for i, block := range b.req.blockIndexes {
		b.pages[i].lastUsed = binary.LittleEndian.Uint32(d.payload[lastUseBytes*block:])
	}
	return nil
}
