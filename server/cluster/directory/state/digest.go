package state

import (
	"crypto/sha256"
	"encoding/binary"
	"io"
)

// DigestVersion identifies what a digest covers and how it is encoded. Replicas of different releases compare
// digests, so the encoding of the snapshot records may change only together with the cluster version.
const DigestVersion = 1

// Checkpoint is a point-in-time view of a State, for comparing replicas.
//
// It covers the same records as a snapshot, except that each node's claims are represented by the
// digests that Apply maintains. Its cost therefore does not depend on the number of claims.
type Checkpoint struct {
	withoutClaims *Snapshot
	claims        []byte // a combined digest and a claim count per node
}

// Checkpoint captures the state cheaply. It marks the shards as copy-on-write, so it must not run
// concurrently with reads.
func (s *State) Checkpoint() *Checkpoint {
	c := &Checkpoint{withoutClaims: s.snapshotWithoutClaims()}
	for _, n := range s.nodesByNumber {
		if n == nil {
			continue
		}

		var combined uint64
		for _, bucket := range n.digests {
			combined ^= bucket
		}
		c.claims = binary.LittleEndian.AppendUint64(c.claims, combined)
		c.claims = binary.LittleEndian.AppendUint64(c.claims, uint64(n.Claims))
	}
	return c
}

// Digest hashes the checkpoint. It may run concurrently with Apply. It fails only if the state is
// so damaged that it cannot be encoded.
func (c *Checkpoint) Digest() ([]byte, error) {
	w := &recordWriter{w: io.Discard, hash: sha256.New()}
	for record := range c.withoutClaims.records() {
		if err := w.write(record); err != nil {
			return nil, err
		}
	}
	w.hash.Write(c.claims)
	return w.hash.Sum(nil), nil
}
