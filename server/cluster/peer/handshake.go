package peer

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/paging"
)

// This file defines the handshake that starts every peer connection, after TLS. The dialer sends a
// hello, and the listener replies with a welcome, which either accepts the connection or carries a
// Refusal.

// Kind is the purpose of a connection.
type Kind uint8

// Connection kinds. The values are part of the wire format.
const (
	Raft     Kind = 1 // directory replication
	Control  Kind = 2 // pings and corruption reports
	Bulk     Kind = 3 // page bytes
	discover Kind = 4 // a joining node asks for the cluster ID
	RPC      Kind = 5 // the gRPC PeerService
	Probe    Kind = 6 // a test of the link
)

// String returns the kind's metric label.
func (k Kind) String() string {
	switch k {
	case Raft:
		return "raft"
	case Control:
		return "control"
	case Bulk:
		return "bulk"
	case RPC:
		return "rpc"
	case Probe:
		return "probe"
	case discover:
		return "discover"
	}
	return fmt.Sprintf("kind(%d)", uint8(k))
}

// Refusal is the reason a connection was rejected.
type Refusal uint8

// Refusals up to SameNode are sent to the dialer. The rest are only counted.
const (
	NotRefused   Refusal = iota
	WrongCluster         // the dialer belongs to another cluster
	WrongVersion         // no common protocol version
	WrongNode            // the dialer expected a different node at this address
	WrongName            // the certificate does not match the dialer's node ID
	WrongKind            // no handler for this kind of connection
	Overloaded           // too many connections
	SameNode             // the dialer has this node's ID
	Malformed            // invalid hello
	NoTLS                // the TLS handshake failed
	TooSlow              // the handshake timed out
	numRefusals
)

// String returns the refusal's metric label.
func (r Refusal) String() string {
	names := [numRefusals]string{
		"none",
		"wrong_cluster",
		"wrong_version",
		"wrong_node",
		"wrong_name",
		"wrong_kind",
		"overloaded",
		"same_node",
		"malformed",
		"tls",
		"slow",
	}

	if r < numRefusals {
		return names[r]
	}
	return fmt.Sprintf("refusal(%d)", uint8(r))
}

// RefusedError reports that a node rejected a connection. It unwraps to paging.ErrIncompatible for
// WrongVersion, to paging.ErrUnavailable for Overloaded and WrongKind, and otherwise to
// paging.ErrDenied.
type RefusedError struct {
	Reason Refusal
	Node   ids.NodeID // the refusing node; for SameNode, its random Mux.processID

	Local, Remote release.Range // the versions that each side has offered
}

// Error implements error.
func (e *RefusedError) Error() string {
	if e.Reason == SameNode {
		return "the remote node has the same node ID as this one"
	}
	if e.Reason == WrongVersion {
		return release.Mismatch("this node", e.Local, "node "+e.Node.Short(), e.Remote)
	}
	return fmt.Sprintf("node %s refused the connection: %s", e.Node.Short(), e.Reason)
}

// Unwrap returns the sentinel for the refusal.
func (e *RefusedError) Unwrap() error {
	switch e.Reason {
	case WrongVersion:
		return paging.ErrIncompatible
	case Overloaded, WrongKind:
		return paging.ErrUnavailable
	}
	return paging.ErrDenied
}

// hello is the dialer's first message. Its layout is the same in all protocol versions:
//
//	0   magic
//	4   kind
//	5   length of the cluster ID
//	6   oldest version
//	8   newest version
//	10  zeros
//	16  dialer's node ID
//	32  expected listener's node ID
//	48  checksum of bytes 0-47 and the cluster ID
//	56  cluster ID
type hello struct {
	kind     Kind
	versions release.Range
	from, to ids.NodeID
	cluster  string
}

const (
	helloMagic      = "kvtp"
	welcomeMagic    = "kvtw"
	helloBytes      = 56 // excluding the cluster ID
	welcomeBytes    = 40
	maxClusterBytes = 255
)

func (h *hello) encode() []byte {
	b := make([]byte, helloBytes, helloBytes+len(h.cluster))
	copy(b, helloMagic)
	b[4], b[5] = byte(h.kind), byte(len(h.cluster))
	putRange(b[6:], h.versions)
	copy(b[16:], h.from[:])
	copy(b[32:], h.to[:])
	b = append(b, h.cluster...)
	binary.LittleEndian.PutUint64(b[48:], helloChecksum(b))
	return b
}

func putRange(b []byte, r release.Range) {
	binary.LittleEndian.PutUint16(b, uint16(r.Oldest))
	binary.LittleEndian.PutUint16(b[2:], uint16(r.Newest))
}

func readRange(b []byte) release.Range {
	return release.Range{
		Oldest: release.Version(binary.LittleEndian.Uint16(b)),
		Newest: release.Version(binary.LittleEndian.Uint16(b[2:])),
	}
}

// helloChecksum returns the checksum of an encoded hello. It skips the checksum field itself.
func helloChecksum(b []byte) uint64 {
	var covered [helloBytes - 8 + maxClusterBytes]byte
	n := copy(covered[:], b[:48])
	n += copy(covered[n:], b[helloBytes:])
	return paging.Checksum(covered[:n])
}

// errBadHandshake means that the other side does not speak the peer protocol.
var errBadHandshake = errors.New("not a kvtier peer handshake")

// readHello reads a hello into a fixed-size buffer. Other protocols are rejected after four bytes.
func readHello(r io.Reader) (hello, error) {
	var buf [helloBytes + maxClusterBytes]byte
	if _, err := io.ReadFull(r, buf[:4]); err != nil {
		return hello{}, err
	}
	if string(buf[:4]) != helloMagic {
		return hello{}, errBadHandshake
	}
	if _, err := io.ReadFull(r, buf[4:helloBytes]); err != nil {
		return hello{}, err
	}

	// The cluster ID's length is a single byte, so it always fits in buf.
	b := buf[:helloBytes+int(buf[5])]
	if _, err := io.ReadFull(r, b[helloBytes:]); err != nil {
		return hello{}, err
	}
	if binary.LittleEndian.Uint64(b[48:]) != helloChecksum(b) {
		return hello{}, errBadHandshake
	}

	h := hello{
		kind:     Kind(b[4]),
		versions: readRange(b[6:]),
		cluster:  string(b[helloBytes:]),
	}

	copy(h.from[:], b[16:])
	copy(h.to[:], b[32:])
	return h, nil
}

// welcome is the listener's reply. Its layout is the same in all protocol versions:
//
//	0   magic
//	4   refusal
//	5   zero
//	6   oldest version
//	8   newest version
//	10  zeros
//	16  listener's node ID
//	32  checksum of bytes 0-31
type welcome struct {
	refusal  Refusal
	versions release.Range
	node     ids.NodeID
}

func (w *welcome) encode() []byte {
	b := make([]byte, welcomeBytes)
	copy(b, welcomeMagic)
	b[4] = byte(w.refusal)
	putRange(b[6:], w.versions)
	copy(b[16:], w.node[:])
	binary.LittleEndian.PutUint64(b[32:], paging.Checksum(b[:32]))
	return b
}

// readWelcome reads and verifies the listener's reply.
func readWelcome(r io.Reader) (welcome, error) {
	var b [welcomeBytes]byte
	if _, err := io.ReadFull(r, b[:]); err != nil {
		return welcome{}, err
	}
	if !bytes.Equal(b[:4], []byte(welcomeMagic)) || binary.LittleEndian.Uint64(b[32:]) != paging.Checksum(b[:32]) {
		return welcome{}, errBadHandshake
	}
	return welcome{Refusal(b[4]), readRange(b[6:]), ids.NodeID(b[16:32])}, nil
}

// validateHello returns the reply to a hello. certMatches reports whether the dialer's certificate
// is valid for a node ID.
func (m *Mux) validateHello(h *hello, certMatches func(ids.NodeID) bool) welcome {
	w := welcome{node: m.cfg.ID, versions: m.cfg.Versions()}
	_, compatible := w.versions.Negotiate(h.versions)

	// A joining node does not know the cluster ID or this node's ID yet.
	joining := h.kind == discover && h.cluster == ""
	sameCluster := h.cluster != "" && h.cluster == m.membership().Cluster

	switch {
	case !sameCluster && !joining:
		// Do not reveal this node's ID to another cluster.
		return welcome{refusal: WrongCluster}
	case !compatible:
		w.refusal = WrongVersion
	case h.to != m.cfg.ID && !joining:
		w.refusal = WrongNode
	case h.from == m.cfg.ID:
		// Send the process ID, so that the dialer can tell a duplicate from a connection to itself.
		return welcome{refusal: SameNode, node: m.processID}
	case h.from == (ids.NodeID{}) || !certMatches(h.from):
		w.refusal = WrongName
	case !m.acceptsKind(h.kind):
		w.refusal = WrongKind
	}
	return w
}

// exchangeHello sends a hello and reads the welcome.
func exchangeHello(c net.Conn, h *hello) (welcome, error) {
	// A listener that rejects the dialer's certificate may have hung up already, so that the write
	// fails. Its reason can still be read.
	_, writeErr := c.Write(h.encode())
	w, readErr := readWelcome(c)
	return w, cmp.Or(readErr, writeErr)
}

// clientHandshake sends a hello and checks the welcome.
func (m *Mux) clientHandshake(c net.Conn, kind Kind, to ids.NodeID) (release.Version, error) {
	h := hello{kind: kind, versions: m.cfg.Versions(), from: m.cfg.ID, to: to, cluster: m.membership().Cluster}
	w, err := exchangeHello(c, &h)
	version, compatible := h.versions.Negotiate(w.versions)
	switch {
	case err != nil:
		return 0, err
	case w.refusal != NotRefused:
		return 0, &RefusedError{Reason: w.refusal, Node: to, Local: h.versions, Remote: w.versions}
	case w.node != to:
		return 0, fmt.Errorf("reached node %s instead: %w", w.node.Short(), paging.ErrDenied)
	case !compatible:
		return 0, errBadHandshake
	}
	return version, nil
}
