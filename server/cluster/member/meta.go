package member

import (
	"encoding/binary"
	"fmt"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
)

// maxMetaBytes is memberlist's limit on node metadata. It panics beyond that.
const maxMetaBytes = 512

// metaVersion is the first byte of the encoding.
const metaVersion = 1

// meta is a node's gossip metadata.
type meta struct {
	id          ids.NodeID
	incarnation ids.Incarnation
	name        string
	peer        string
	rpc         string
	leaving     bool // memberlist's callbacks do not distinguish leaving from failing
	neverVotes  bool
}

// The bits of the flags byte.
const (
	flagLeaving = 1 << iota
	flagNeverVotes
)

// encode writes the version, flags, ID and incarnation, then three length-prefixed strings.
func (m *meta) encode() ([]byte, error) {
	b := []byte{metaVersion, 0}
	if m.leaving {
		b[1] |= flagLeaving
	}
	if m.neverVotes {
		b[1] |= flagNeverVotes
	}

	b = append(b, m.id[:]...)
	b = binary.LittleEndian.AppendUint64(b, uint64(m.incarnation))
	for _, s := range []string{m.name, m.peer, m.rpc} {
		if len(s) > 255 {
			return nil, fmt.Errorf("node name or address %.40q... has %d bytes, more than 255: %w",
				s, len(s), paging.ErrInvalid)
		}
		b = append(append(b, byte(len(s))), s...)
	}

	if len(b) > maxMetaBytes {
		return nil, fmt.Errorf(
			"node name and addresses need %d bytes of gossip metadata, more than %d: use shorter ones: %w",
			len(b), maxMetaBytes, paging.ErrInvalid)
	}
	return b, nil
}

// decodeMeta is the inverse of encode. It ignores trailing bytes, so that a later version can add
// fields.
func decodeMeta(b []byte) (meta, error) {
	var m meta
	const headerBytes = 2 + len(m.id) + 8 // version, flags, ID and incarnation
	if len(b) < headerBytes || b[0] != metaVersion {
		return m, fmt.Errorf("gossip metadata of %d bytes: %w", len(b), paging.ErrIncompatible)
	}

	m.leaving = b[1]&flagLeaving != 0
	m.neverVotes = b[1]&flagNeverVotes != 0
	copy(m.id[:], b[2:])
	m.incarnation = ids.Incarnation(binary.LittleEndian.Uint64(b[2+len(m.id):]))
	rest := b[headerBytes:]
	for _, s := range []*string{&m.name, &m.peer, &m.rpc} {
		if len(rest) == 0 || len(rest) < 1+int(rest[0]) {
			return m, fmt.Errorf("truncated gossip metadata: %w", paging.ErrIncompatible)
		}
		end := 1 + int(rest[0])
		*s, rest = string(rest[1:end]), rest[end:]
	}
	return m, nil
}
