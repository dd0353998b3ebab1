package peer

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/paging"
)

// Discovery is how a node that has only an address learns which cluster is behind it. It dials a
// connection of kind discover, and the two nodes exchange one Introduction each.
//
// While a cluster is being formed, the founder is the node that may create it. A node without a
// cluster reserves itself for one founder, through MuxConfig.Reserve.

// Introduction tells a joining node which cluster it has reached. The request has the same format,
// with at most Founder set.
type Introduction struct {
	Cluster string     // the cluster's UUID; empty if the node has none yet
	Node    ids.NodeID // the responding node
	Gossip  string     // its gossip address, host:port; empty while it starts
	Founder string     // peer address of the node that may create its cluster; see package discovery

	HasLeader bool // the node's cluster works, and has not yielded to a recovered one
}

// flagHasLeader is the bit of Introduction.HasLeader in an introduction's byte of flags.
const flagHasLeader = 1

// encode serializes Cluster, Gossip and Founder, each with a one-byte length, and appends a byte of flags
// and a checksum. Node is not included, because the handshake carries it.
func (intro *Introduction) encode() []byte {
	var b []byte
	for _, s := range []string{intro.Cluster, intro.Gossip, intro.Founder} {
		b = append(append(b, byte(len(s))), s...)
	}

	var flags byte
	if intro.HasLeader {
		flags |= flagHasLeader
	}
	b = append(b, flags)
	return binary.LittleEndian.AppendUint64(b, paging.Checksum(b))
}

// readIntroduction is the inverse of encode.
func readIntroduction(r io.Reader) (intro Introduction, err error) {
	var encoded []byte
	for _, s := range []*string{&intro.Cluster, &intro.Gossip, &intro.Founder} {
		var length [1]byte
		if _, err := io.ReadFull(r, length[:]); err != nil {
			return intro, err
		}
		text := make([]byte, length[0])
		if _, err := io.ReadFull(r, text); err != nil {
			return intro, err
		}
		encoded = append(append(encoded, length[0]), text...)
		*s = string(text)
	}

	var tail [1 + 8]byte
	if _, err := io.ReadFull(r, tail[:]); err != nil {
		return intro, err
	}
	flags, sum := tail[0], binary.LittleEndian.Uint64(tail[1:])
	if sum != paging.Checksum(append(encoded, flags)) {
		return intro, errBadHandshake
	}
	intro.HasLeader = flags&flagHasLeader != 0
	return intro, nil
}

// serveDiscovery replies with this node's cluster or, if it has none yet, with its founder.
func (m *Mux) serveDiscovery(conn *Conn) {
	_ = conn.SetDeadline(time.Now().Add(m.cfg.HandshakeTimeout)) // on a broken connection the write fails anyway
	request, err := readIntroduction(conn)
	if err != nil {
		return
	}

	var intro Introduction
	if membership := m.membership(); membership.Cluster != "" {
		intro = Introduction{Cluster: membership.Cluster, Gossip: membership.Gossip(), HasLeader: m.hasLeader.Load()}
	} else {
		intro.Founder = m.cfg.Reserve(request.Founder)
	}
	_, _ = conn.Write(intro.encode()) // the dialer reports any failure

	if next := m.afterDiscovery.Load(); next != nil {
		_ = conn.SetDeadline(time.Time{})
		(*next)(conn)
	}
}

// SetHasLeader sets Introduction.HasLeader for this node.
func (m *Mux) SetHasLeader(hasLeader bool) { m.hasLeader.Store(hasLeader) }

// AfterDiscovery sets the handler that continues each incoming discovery connection, for dialers that use
// DiscoverAnd. Others close the connection. The handler must limit its own duration.
func (m *Mux) AfterDiscovery(handler func(*Conn)) { m.afterDiscovery.Store(&handler) }

// DiscoverAnd discovers the node at address and, unless it belongs to another cluster, calls next with the
// connection. next must limit its own duration.
func (m *Mux) DiscoverAnd(ctx context.Context, address string, next func(*Conn)) error {
	ctx, cancel := context.WithTimeout(ctx, discoverTimeout)
	defer cancel()

	intro, conn, err := m.requestIntroduction(ctx, address, "")
	if err != nil {
		return err
	}
	defer closeQuietly(conn)

	if own := m.membership().Cluster; own == "" || intro.Cluster == "" || intro.Cluster == own {
		next(conn)
	}
	return nil
}

// DiscoverConfig configures Discover.
type DiscoverConfig struct {
	ID      ids.NodeID // the local node
	Address string     // peer port of any cluster member
	TLS     *TLS       // as in MuxConfig
	// Insecure allows a non-loopback address without TLS.
	Insecure bool
	Network  Network // nil means TCP
}

// Discover asks a node which cluster it belongs to. It waits at most 3 s.
//
// It returns paging.ErrInvalid for a malformed address, paging.ErrUnavailable if nothing responds,
// and paging.ErrDenied if the TLS settings do not match or the address is not a peer port. If the
// remote node has the caller's ID, the error is a *RefusedError with SameNode.
func Discover(ctx context.Context, cfg DiscoverConfig) (Introduction, error) {
	// This Mux only dials: it has no listener and needs no Close.
	m := &Mux{
		cfg: MuxConfig{ID: cfg.ID, TLS: cfg.TLS, Network: cfg.Network, Versions: release.Supported},
	}

	if m.cfg.Network == nil {
		loopback, err := isLoopback(cfg.Address)
		if err != nil {
			return Introduction{}, fmt.Errorf("%w: %w", err, paging.ErrInvalid)
		}
		m.cfg.Network = &TCP{allowRemote: loopback || cfg.TLS != nil || cfg.Insecure}
	}

	return m.Discover(ctx, cfg.Address, "")
}

// ErrSelf means that an address leads to the caller's own peer port.
var ErrSelf = errors.New("the address is this node's own")

// Discover is like the function Discover, but returns ErrSelf for this port's own address. If
// founder is set, it asks a node without a cluster to reserve itself for the node at that peer
// address.
func (m *Mux) Discover(ctx context.Context, address, founder string) (Introduction, error) {
	ctx, cancel := context.WithTimeout(ctx, discoverTimeout)
	defer cancel()

	intro, conn, err := m.requestIntroduction(ctx, address, founder)
	refused, _ := errors.AsType[*RefusedError](err)

	// A SameNode refusal that carries this process's ID came from its own listener. Another ID
	// would mean a second process with the same node ID.
	switch {
	case err == nil:
		closeQuietly(conn)
		return intro, nil
	case refused != nil && refused.Reason == SameNode && refused.Node == m.processID:
		return intro, ErrSelf
	case errors.Is(err, paging.ErrDenied), errors.Is(err, paging.ErrIncompatible):
		return intro, fmt.Errorf("node at %s: %w", address, err)
	}
	return intro, fmt.Errorf("node at %s: %w: %w", address, paging.ErrUnavailable, err)
}

// IsDuplicate reports whether a different process with this node's ID is listening at address. It
// waits at most 3 s.
func (m *Mux) IsDuplicate(ctx context.Context, address string) bool {
	_, err := m.Discover(ctx, address, "")
	var refused *RefusedError
	return errors.As(err, &refused) && refused.Reason == SameNode
}

// discoverTimeout limits a whole discovery exchange.
const discoverTimeout = 3 * time.Second

// requestIntroduction dials address, performs the handshake and exchanges Introductions. The caller must
// close the connection.
func (m *Mux) requestIntroduction(
	ctx context.Context,
	address, founder string,
) (intro Introduction, _ *Conn, err error) {
	raw, err := m.cfg.Network.Dial(ctx, address)
	if err != nil {
		return intro, nil, err
	}
	defer func() {
		if err != nil {
			closeQuietly(raw)
		}
	}()

	// The exchange uses blocking I/O, so ctx interrupts it by closing the socket.
	stop := context.AfterFunc(ctx, func() { closeQuietly(raw) })
	defer stop()

	// The remote node's ID is not known yet, so none is passed to TLS or named in the hello.
	conn := raw
	if m.cfg.TLS != nil {
		if conn, err = m.cfg.TLS.dial(ctx, raw, ids.NodeID{}); err != nil {
			return intro, nil, m.diagnoseHandshake(err)
		}
	}

	h := hello{kind: discover, versions: m.cfg.Versions(), from: m.cfg.ID}
	reply, err := exchangeHello(conn, &h)
	switch {
	case err != nil:
		return intro, nil, m.diagnoseHandshake(err)
	case reply.refusal != NotRefused:
		refused := &RefusedError{Reason: reply.refusal, Node: reply.node, Local: h.versions, Remote: reply.versions}
		return intro, nil, explainTLS(refused)
	}

	// The handshake succeeded. The node ID comes from the welcome, because an Introduction does not
	// encode it.
	if _, err := conn.Write((&Introduction{Founder: founder}).encode()); err != nil {
		return intro, nil, err
	}
	if intro, err = readIntroduction(conn); err == nil {
		intro.Node = reply.node
	}
	return intro, &Conn{Conn: conn, raw: raw, Node: reply.node}, err
}

// diagnoseHandshake adds the likely cause to a failed handshake. Usually the two nodes disagree
// about TLS.
func (m *Mux) diagnoseHandshake(err error) error {
	if tlsErr, ok := errors.AsType[*TLSError](explainTLS(err)); ok {
		return fmt.Errorf("%w (%w)", tlsErr, paging.ErrDenied)
	}

	var reason string
	switch {
	case errors.Is(err, errBadHandshake):
		reason = "it is not a peer port"
	case !SuggestsTLSMismatch(err):
		return err
	case m.cfg.TLS == nil:
		reason = "it uses TLS and this node does not (set tls.cert, tls.key and tls.ca), or it is not a peer port"
	default:
		reason = "this node uses TLS and it does not, or it is not a peer port"
	}
	return fmt.Errorf("connected, but %s: %w (%w)", reason, err, paging.ErrDenied)
}
