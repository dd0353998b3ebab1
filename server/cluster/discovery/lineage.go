package discovery

import (
	"bytes"
	"encoding/binary"

	"github.com/google/uuid"
)

// A recovered cluster's ID shows which cluster it continues. Every member announces that ID anyway, whatever its
// release, so no message or file needs to name the predecessors. The bytes of the UUID are:
//
//	0  random, so that two recoveries of one cluster stay apart
//	4  the generation, which starts at a random number, and which each recovery raises by one
//	6  the same in all generations
const generationOffset, lineageOffset = 4, 6

// SuccessorID returns a new ID for the cluster that is recovered from the given one.
func SuccessorID(cluster string) string {
	next := uuid.New()
	if previous, err := uuid.Parse(cluster); err == nil {
		binary.BigEndian.PutUint16(next[generationOffset:], generation(previous)+1)
		copy(next[lineageOffset:], previous[lineageOffset:])
	}
	return next.String()
}

// Supersedes reports whether two clusters have the same origin, and the first has been recovered more often.
func Supersedes(cluster, other string) bool {
	id, err := uuid.Parse(cluster)
	otherID, otherErr := uuid.Parse(other)
	if err != nil || otherErr != nil || !bytes.Equal(id[lineageOffset:], otherID[lineageOffset:]) {
		return false
	}
	return int16(generation(id)-generation(otherID)) > 0 // the generation may have wrapped around
}

func generation(id uuid.UUID) uint16 { return binary.BigEndian.Uint16(id[generationOffset:]) }
