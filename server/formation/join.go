package formation

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/discovery"
	"github.com/kvtier/kvtier/server/cluster/peer"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/datadir"
	"github.com/kvtier/kvtier/server/internal/loglimit"
)

const (
	nameLookupTimeout         = time.Second
	duplicateCheckTimeout     = time.Second
	foreignClusterLogInterval = time.Hour
	maxConcurrentProbes       = 8
	maxRecordedPeers          = 16 // one reachable peer is enough to rejoin
)

// Joiner holds the identity, credentials and addresses that a node needs to join or rejoin its
// cluster. It also maintains the cluster record: the file in the data directory that stores the
// cluster's ID and the last known addresses of peers.
type Joiner struct {
	Config    config.Config
	Log       *slog.Logger
	Dir       *datadir.Dir
	Identity  datadir.Identity
	Gate      *release.Gate
	Network   peer.Network // nil for TCP
	TLS       *peer.TLS    // nil for plaintext
	GossipKey []byte       // nil for plaintext
	Addresses config.Addresses
	Links     []netip.Addr           // see config.Config.LinkAddresses
	Record    *datadir.ClusterRecord // nil until a new node has found its cluster
}

// LoadSecrets loads the gossip key and the TLS settings of the peer port. If the configuration
// requires either listener to reject all connections, that listener gets a random secret that no
// other process knows.
func (j *Joiner) LoadSecrets(certs *auth.CertReloader, m config.Membership) (err error) {
	switch {
	case j.Config.GossipKey != "":
		j.GossipKey, err = auth.ReadGossipKey(j.Config.GossipKey)
	case j.Config.RejectsAllConnections(config.GossipListener, m):
		j.GossipKey, err = auth.ParseGossipKey(auth.NewGossipKey())
	}
	if err != nil {
		return fmt.Errorf("gossip-key: %w", err)
	}

	if j.Config.RejectsAllConnections(config.PeerListener, m) {
		j.TLS, err = auth.ClosedPeerConfig()
		return err
	}
	return j.useCertificates(certs)
}

// useCertificates enables mutual TLS if a CA is configured. It rejects a certificate that does not
// identify a node, because every peer would refuse it.
func (j *Joiner) useCertificates(certs *auth.CertReloader) error {
	if certs == nil || j.Config.TLS.CA == "" {
		return nil
	}
	if id := certs.Identity(); id.Kind != auth.Node {
		return fmt.Errorf(
			"tls.cert %s identifies %s, but a cluster member needs a node certificate "+
				"(kvtier cert issue --node NAME): %w",
			j.Config.TLS.Cert,
			id,
			paging.ErrInvalid,
		)
	}
	j.TLS = certs.PeerConfig()
	return nil
}

// Resolver returns a DNS resolver that prefers IPv6 if the node's own peer address is IPv6.
func (j *Joiner) Resolver() discovery.Resolver {
	own, _ := netip.ParseAddrPort(cmp.Or(j.Config.PeerAdvertise, j.Config.PeerListen))
	return discovery.Resolver{PreferIPv6: own.Addr().Is6() && !own.Addr().IsUnspecified()}
}

// FindOwnName returns the first of names that resolves to ip and to no other address, or "".
//
// Debian and Ubuntu map the host's name to 127.0.1.1, which hides the address that other hosts resolve it to. Such
// a name is the second choice, if the node listens on all addresses.
func (j *Joiner) FindOwnName(ctx context.Context, names []string, ip string, isWildcard bool) (hostName string) {
	ctx, cancel := context.WithTimeout(ctx, nameLookupTimeout)
	defer cancel()

	// A single join address is the DNS name of the whole cluster, such as a Kubernetes Service.
	// Skip that name even if it currently resolves only to this node.
	var serviceLabel string
	if seeds := j.Config.Seeds(); len(seeds) == 1 {
		host, _, _ := net.SplitHostPort(seeds[0])
		serviceLabel, _, _ = strings.Cut(host, ".")
	}

	for _, name := range names {
		if label, _, _ := strings.Cut(name, "."); label == "*" || label == serviceLabel {
			continue
		}
		found, _ := j.Resolver().Resolve(ctx, []string{net.JoinHostPort(name, "0")}) // empty on error
		if slices.Equal(found, []string{net.JoinHostPort(ip, "0")}) {
			return name
		}

		isLoopback := len(found) == 1 && strings.HasPrefix(found[0], "127.")
		if isWildcard && isLoopback && !strings.Contains(name, "localhost") {
			hostName = cmp.Or(hostName, name)
		}
	}
	return hostName
}

// CheckRestart runs the startup checks for a node that is already a cluster member. It fails like
// checkPeers, and warns if the directory replica is missing.
func (j *Joiner) CheckRestart(ctx context.Context) error {
	if err := j.checkPeers(ctx); err != nil {
		return err
	}
	if !j.Dir.Has(datadir.RaftDir) && len(j.Record.Peers) > 0 {
		j.Log.Warn("directory replica is missing; the node starts with an empty one and copies the state "+
			"from the leader, if there is one", "directory", j.Dir.Path(datadir.RaftDir), "nodes", j.Record.Peers)
	}
	return nil
}

// KnownPeers returns the configured join addresses and the peer addresses in the cluster record.
func (j *Joiner) KnownPeers() []string { return slices.Concat(j.Config.Seeds(), j.Record.Peers) }

// checkPeers fails if a known peer has this node's ID, or if the cluster has moved to a version that this
// program lacks. It is best effort, because a node must be able to restart while its peers are down.
func (j *Joiner) checkPeers(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, max(duplicateCheckTimeout, j.Config.PeerTimeout/2))
	defer cancel()

	var tooOld error
	var isAccepted bool
	for _, result := range j.probeAll(ctx, j.KnownPeers()) {
		refused, ok := errors.AsType[*peer.RefusedError](result.err)
		switch {
		case !ok:
			isAccepted = isAccepted || result.Cluster == j.Record.Cluster
		case refused.Reason == peer.SameNode:
			return j.ExplainDuplicateID(&cluster.DuplicateNodeIDError{Address: result.address})
		case refused.Reason == peer.WrongVersion && refused.Remote.Oldest > release.Current:
			tooOld = result.err
		}
	}

	// One peer that is too new for the others must not keep them from starting.
	if isAccepted {
		return nil
	}
	return tooOld
}

// ExplainDuplicateID wraps a duplicate node ID error with its likely cause and the fix.
func (j *Joiner) ExplainDuplicateID(err error) error {
	return fmt.Errorf("data directory %s is a copy of a running node's; stop that node, or give this one a new "+
		"identity: remove %s, %s, %s/ and %s/ and start with --join (its disks are then reset): %w",
		j.Config.Dir, datadir.IdentityFile, datadir.ClusterFile, datadir.RaftDir, datadir.SessionsDir, err)
}

// probeResult is a node's response to a discovery request.
type probeResult struct {
	peer.Introduction
	address string
	err     error
}

// probe sends a discovery request to the peer port at address.
func (j *Joiner) probe(ctx context.Context, address string) probeResult {
	intro, err := peer.Discover(
		ctx,
		peer.DiscoverConfig{
			ID:       j.Identity.Node,
			Address:  address,
			Network:  j.Network,
			TLS:      j.TLS,
			Insecure: j.Config.AllowsInsecure(config.PeerListener),
		},
	)
	return probeResult{intro, address, err}
}

// probeAll probes up to maxConcurrentProbes of the addresses, chosen at random, in parallel.
func (j *Joiner) probeAll(ctx context.Context, addresses []string) []probeResult {
	addresses, err := j.Resolver().Resolve(ctx, addresses)
	if err != nil {
		j.Log.Debug("seed did not resolve", "error", err)
	}
	rand.Shuffle(len(addresses), func(a, b int) { addresses[a], addresses[b] = addresses[b], addresses[a] })

	results := make([]probeResult, min(len(addresses), maxConcurrentProbes))
	var wg sync.WaitGroup
	for i := range results {
		wg.Go(func() { results[i] = j.probe(ctx, addresses[i]) })
	}
	wg.Wait()
	return results
}

// GossipResolver returns a function that maps peer addresses to the gossip addresses of those that
// respond and belong to this cluster.
func (j *Joiner) GossipResolver() func(context.Context, []string) []string {
	limiter := &loglimit.Limiter{Interval: foreignClusterLogInterval}
	return func(ctx context.Context, peers []string) (gossip []string) {
		for _, r := range j.probeAll(ctx, peers) {
			switch {
			case r.err != nil:
				j.Log.Debug("seed did not respond", "address", r.address, "error", r.err)
			case r.Gossip == "": // it has not joined yet, or is starting
			case r.Cluster != j.Record.Cluster:
				if suppressed, ok := limiter.Allow(r.address, time.Now()); ok {
					j.Log.Warn("seed belongs to another cluster", "address", r.address,
						"seed_cluster", r.Cluster, "cluster", j.Record.Cluster, "suppressed", suppressed)
				}
			default:
				gossip = append(gossip, r.Gossip)
			}
		}
		return gossip
	}
}

// PersistPeersLoop records the addresses of live peers, so that a restart needs no --join.
func (j *Joiner) PersistPeersLoop(members cluster.Members, stop <-chan struct{}) {
	recorded := j.Record.Peers
	for {
		changed := members.Changed()
		var liveAddresses []string
		for _, m := range members.View().Nodes {
			if m.Seen && m.ID != j.Identity.Node && len(liveAddresses) < maxRecordedPeers {
				liveAddresses = append(liveAddresses, m.PeerAddress)
			}
		}

		slices.Sort(liveAddresses)

		// Never record an empty list, because a node without recorded peers bootstraps a new Raft
		// group at its next start.
		if len(liveAddresses) > 0 && !slices.Equal(liveAddresses, recorded) {
			if err := j.Dir.WriteCluster(j.Record.Cluster, liveAddresses); err != nil {
				j.Log.Warn("failed to persist peer addresses", "error", err)
			} else {
				recorded = liveAddresses
			}
		}

		select {
		case <-stop:
			return
		case <-changed:
		}
	}
}
