package peer

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"syscall"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/placement"
)

// Introduction is what a node that joins has to know first.
type Introduction struct {
	Cluster string           // the cluster's UUID
	Node    placement.NodeID // that answered
	Gossip  string           // its gossip address, host:port
}

func (n *Introduction) encode() []byte {
	b := []byte{byte(len(n.Cluster))}
	b = append(b, n.Cluster...)
	b = append(b, byte(len(n.Gossip)))
	b = append(b, n.Gossip...)
	return binary.LittleEndian.AppendUint64(b, paging.Checksum(b))
}

func readIntroduction(r io.Reader) (n Introduction, err error) {
	var whole []byte
	for _, s := range []*string{&n.Cluster, &n.Gossip} {
		var length [1]byte
		if _, err := io.ReadFull(r, length[:]); err != nil {
			return n, err
		}
		text := make([]byte, length[0])
		if _, err := io.ReadFull(r, text); err != nil {
			return n, err
		}
		whole = append(append(whole, length[0]), text...)
		*s = string(text)
	}
	var sum [8]byte
	if _, err := io.ReadFull(r, sum[:]); err != nil {
		return n, err
	}
	if binary.LittleEndian.Uint64(sum[:]) != paging.Checksum(whole) || n.Cluster == "" {
		return n, errNoHello
	}
	return n, nil
}

// introduce answers a node that does not know the cluster yet.
func (m *Mux) introduce(l *Conn) {
	_ = l.SetDeadline(time.Now().Add(m.cfg.HandshakeTimeout)) // a connection that takes none fails at the write
	n := Introduction{Cluster: m.cfg.Cluster, Gossip: m.cfg.Gossip()}
	_, _ = l.Write(n.encode()) // who asked sees it
}

// DiscoverConfig of Discover.
type DiscoverConfig struct {
	ID      placement.NodeID // of the node that asks
	Address string           // the peer port of any node of the cluster
	TLS     *TLS             // as in MuxConfig
	// Insecure allows an address of another machine without TLS.
	Insecure bool
	Network  Network // nil: TCP
}

// Discover asks a node which cluster it is of, within 3 s or ctx. Errors:
// paging.ErrUnavailable (nobody answers), paging.ErrDenied (the node has no
// certificate of the cluster, or refuses this one; one of the two has no TLS; what answers is
// no peer port; a *RefusedError for SameNode if it has this node's identity), paging.ErrInvalid.
func Discover(ctx context.Context, cfg DiscoverConfig) (Introduction, error) {
	m := &Mux{cfg: MuxConfig{ID: cfg.ID, TLS: cfg.TLS, Network: cfg.Network, Versions: Versions{oldestVersion, Version}}}
	if m.cfg.Network == nil {
		local, err := loopback(cfg.Address)
		if err != nil {
			return Introduction{}, fmt.Errorf("%w: %w", err, paging.ErrInvalid)
		}
		m.cfg.Network = &TCP{open: local || cfg.TLS != nil || cfg.Insecure}
	}
	ctx, cancel := context.WithTimeout(ctx, discoverWithin)
	defer cancel()
	n, err := m.ask(ctx, cfg.Address)
	switch {
	case err == nil:
		return n, nil
	case errors.Is(err, paging.ErrDenied), errors.Is(err, paging.ErrIncompatible):
		return n, fmt.Errorf("node at %s: %w", cfg.Address, err)
	}
	return n, fmt.Errorf("node at %s: %w: %w", cfg.Address, paging.ErrUnavailable, err)
}

// Twin reports whether another process answers at an address and says that it is this
// node, within 3 s or ctx.
func (m *Mux) Twin(ctx context.Context, address string) bool {
	ctx, cancel := context.WithTimeout(ctx, discoverWithin)
	defer cancel()
	_, err := m.ask(ctx, address)
	var refused *RefusedError
	return errors.As(err, &refused) && refused.Why == SameNode && refused.Node != m.run
}

const discoverWithin = 3 * time.Second

func (m *Mux) ask(ctx context.Context, address string) (n Introduction, err error) {
	raw, err := m.cfg.Network.Dial(ctx, address)
	if err != nil {
		return n, err
	}
	defer closeQuietly(raw)
	stop := context.AfterFunc(ctx, func() { closeQuietly(raw) })
	defer stop()
	conn := raw
	if m.cfg.TLS != nil {
		if conn, err = m.cfg.TLS.dial(ctx, raw, placement.NodeID{}); err != nil {
			return n, m.misfit(err)
		}
	}
	h := hello{kind: discover, speaks: m.cfg.Versions, from: m.cfg.ID}
	if _, err := conn.Write(h.encode()); err != nil {
		return n, m.misfit(err)
	}
	w, err := readWelcome(conn)
	switch {
	case err != nil:
		return n, m.misfit(err)
	case w.refusal != NotRefused:
		return n, &RefusedError{Why: w.refusal, Node: w.node}
	}
	if n, err = readIntroduction(conn); err == nil {
		n.Node = w.node
	}
	return n, err
}

// misfit is what it tells that somebody took a connection and no welcome came: mostly that
// the two do not agree about TLS.
func (m *Mux) misfit(err error) error {
	var authority x509.UnknownAuthorityError
	var plain tls.RecordHeaderError
	var remote *net.OpError
	var why string
	switch {
	case errors.Is(err, errNotNamed):
		why = "its certificate is not of a node of the cluster that the certificate of this node names"
	case errors.As(err, &authority):
		why = "its certificate is signed by another authority than tls.ca of this node: is it of another cluster?"
	case errors.As(err, &remote) && remote.Op == "remote error":
		why = "it refuses the certificate of this node"
	case errors.Is(err, errNoHello):
		why = "it is no peer port"
	case !errors.As(err, &plain) && !errors.Is(err, io.EOF) && !errors.Is(err, io.ErrUnexpectedEOF) && !errors.Is(err, syscall.ECONNRESET):
		return err
	case m.cfg.TLS == nil:
		why = "it has TLS and this node has none (tls.cert, tls.key, tls.ca), or it is no peer port"
	default:
		why = "it has no TLS and this node has, or it is no peer port"
	}
	return fmt.Errorf("something answers, but %s: %w (%w)", why, err, paging.ErrDenied)
}
