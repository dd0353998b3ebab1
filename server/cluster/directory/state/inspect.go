package state

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// Summary describes the contents of a snapshot.
type Summary struct {
	Version    uint32
	Time       time.Time // the state machine's clock
	Applied    uint64    // number of commands applied
	LogIndex   uint64    // last log entry included; 0 if unknown
	LogTerm    uint64
	Nodes      []NodeSummary // in order of their numbers
	Namespaces []NamespaceSummary
	Claims     int64
	Sessions   int64
	Plans      int64 // active and recently ended
	Audit      int64 // audit records
	Requests   int64 // entries of the deduplication table
	Bytes      int64
}

// NodeSummary is a node in a Summary.
type NodeSummary struct {
	ID          ids.NodeID
	Incarnation ids.Incarnation
	Name        string
	PeerAddress string
	State       kvtierv1.NodeState
	MissedBatch bool // see Node.MissedBatch
	Claims      int64

	number uint16
}

// NamespaceSummary is a namespace in a Summary.
type NamespaceSummary struct {
	ID     paging.NamespaceID
	Tenant string
	Model  string
}

// InspectSnapshot verifies and summarizes a snapshot without loading its claims into memory. On
// paging.ErrCorrupt or paging.ErrIncompatible it also returns the summary up to that point.
func InspectSnapshot(r io.Reader) (*Summary, error) {
	counted := &countingReader{r: bufio.NewReaderSize(r, 256<<10)}
	in := &inspection{claims: make(map[uint16]int64)}
	err := readRecords(counted, in.visit)

	// The trailer must be the end of the input.
	if err == nil {
		var more [1]byte
		if n, readErr := counted.r.Read(more[:]); n > 0 || !errors.Is(readErr, io.EOF) {
			err = fmt.Errorf("directory snapshot has trailing data: %w", paging.ErrCorrupt)
		}
	}

	in.Bytes = counted.n

	// Attribute the claims to their nodes. Any that are left over name a node without a record.
	for i := range in.Nodes {
		n := &in.Nodes[i]
		n.Claims = in.claims[n.number]
		delete(in.claims, n.number)
	}

	if err == nil && len(in.claims) > 0 {
		err = fmt.Errorf("directory snapshot has claims of unknown nodes: %w", paging.ErrCorrupt)
	}
	return &in.Summary, err
}

// countingReader counts the bytes read.
type countingReader struct {
	r *bufio.Reader
	n int64
}

func (c *countingReader) Read(p []byte) (int, error) {
	n, err := c.r.Read(p)
	c.n += int64(n)
	return n, err
}

// inspection accumulates a Summary.
type inspection struct {
	Summary
	claims map[uint16]int64 // claim counts by node number
}

// visit adds one snapshot record to the summary.
func (in *inspection) visit(_ int, record *kvtierv1.DirectoryRecord) error {
	switch r := record.GetRecord().(type) {
	case *kvtierv1.DirectoryRecord_Header:
		h := r.Header
		in.Version = h.GetVersion()
		in.Applied = h.GetApplied()
		in.LogIndex = h.GetLogIndex()
		in.LogTerm = h.GetLogTerm()
		in.Time = time.UnixMilli(h.GetNowUnixMs())
		return nil
	case *kvtierv1.DirectoryRecord_Node:
		j := r.Node.GetJoined()
		id, ok := DecodeNodeID(j.GetNode())
		if !ok || len(in.Nodes) >= maxNodes {
			return fmt.Errorf("node record: %w", paging.ErrCorrupt)
		}

		in.Nodes = append(in.Nodes, NodeSummary{
			ID:          id,
			Incarnation: ids.Incarnation(j.GetIncarnation()),
			Name:        j.GetName(),
			PeerAddress: j.GetPeerAddress(),
			State:       r.Node.GetState(),
			MissedBatch: r.Node.GetGap(),
			number:      uint16(r.Node.GetNumber()),
		})
		return nil
	case *kvtierv1.DirectoryRecord_Namespace:
		ns, err := paging.DecodeNamespace(r.Namespace.GetNamespace())
		if err != nil {
			return err
		}
		if len(in.Namespaces) >= paging.MaxNamespaces {
			return fmt.Errorf("more than %d namespaces: %w", paging.MaxNamespaces, paging.ErrCorrupt)
		}
		in.Namespaces = append(in.Namespaces, NamespaceSummary{ID: ns.ID(), Tenant: ns.Tenant, Model: ns.Layout.Model})
		return nil
	case *kvtierv1.DirectoryRecord_Requests:
		in.Requests += int64(len(r.Requests.GetResults()))
		return nil
	case *kvtierv1.DirectoryRecord_Claims:
		b := r.Claims.GetClaims()
		if len(b)%claimRecordBytes != 0 {
			return fmt.Errorf("claims record: %w", paging.ErrCorrupt)
		}
		for ; len(b) > 0; b = b[claimRecordBytes:] {
			number, _ := splitTag(binary.LittleEndian.Uint16(b[ChangeBytes:]))
			in.claims[number]++
			in.Claims++
		}
		return nil
	case *kvtierv1.DirectoryRecord_Session:
		in.Sessions++
		return nil
	case *kvtierv1.DirectoryRecord_Plan:
		in.Plans++
		return nil
	case *kvtierv1.DirectoryRecord_Audit:
		in.Audit += int64(len(r.Audit.GetRecords()))
		return nil
	}
	return fmt.Errorf("unknown record type; upgrade this program: %w", paging.ErrIncompatible)
}
