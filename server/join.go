package server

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

// joiner holds the identity, credentials and addresses that a node needs to join or rejoin its
// cluster. It also maintains the cluster record: the file in the data directory that stores the
// cluster's ID and the last known addresses of peers.
type joiner struct {
	cfg       config.Config
	log       *slog.Logger
	dir       *datadir.Dir
	identity  datadir.Identity
	gate      *release.Gate
	network   peer.Network // nil for TCP
	tls       *peer.TLS    // nil for plaintext
	gossipKey []byte       // nil for plaintext
	addresses config.Addresses
	links     []netip.Addr           // see config.Config.LinkAddresses
	record    *datadir.ClusterRecord // nil until a new node has found its cluster
}

// loadSecrets loads the gossip key and the TLS settings of the peer port. If the configuration
// requires either listener to reject all connections, that listener gets a random secret that no
// other process knows.
func (j *joiner) loadSecrets(certs *auth.CertReloader, m config.Membership) (err error) {
	switch {
	case j.cfg.GossipKey != "":
		j.gossipKey, err = auth.ReadGossipKey(j.cfg.GossipKey)
	case j.cfg.RejectsAllConnections(config.GossipListener, m):
		j.gossipKey, err = auth.ParseGossipKey(auth.NewGossipKey())
	}
	if err != nil {
		return fmt.Errorf("gossip-key: %w", err)
	}

	if j.cfg.RejectsAllConnections(config.PeerListener, m) {
		j.tls, err = auth.ClosedPeerConfig()
		return err
	}
	return j.useCertificates(certs)
}

// useCertificates enables mutual TLS if a CA is configured. It rejects a certificate that does not
// identify a node, because every peer would refuse it.
func (j *joiner) useCertificates(certs *auth.CertReloader) error {
	if certs == nil || j.cfg.TLS.CA == "" {
		return nil
	}
	if id := certs.Identity(); id.Kind != auth.Node {
		return fmt.Errorf(
			"tls.cert %s identifies %s, but a cluster member needs a node certificate "+
				"(kvtier cert issue --node NAME): %w",
			j.cfg.TLS.Cert,
			id,
			paging.ErrInvalid,
		)
	}
	j.tls = certs.PeerConfig()
	return nil
}

// resolver returns a DNS resolver that prefers IPv6 if the node's own peer address is IPv6.
func (j *joiner) resolver() discovery.Resolver {
	own, _ := netip.ParseAddrPort(cmp.Or(j.cfg.PeerAdvertise, j.cfg.PeerListen))
	return discovery.Resolver{PreferIPv6: own.Addr().Is6() && !own.Addr().IsUnspecified()}
}

// findOwnName returns the first of names that resolves to ip and to no other address, or "".
//
// Debian and Ubuntu map the host's name to 127.0.1.1, which hides the address that other hosts resolve it to. Such
// a name is the second choice, if the node listens on all addresses.
func (j *joiner) findOwnName(ctx context.Context, names []string, ip string, isWildcard bool) (hostName string) {
	ctx, cancel := context.WithTimeout(ctx, nameLookupTimeout)
	defer cancel()

	// A single join address is the DNS name of the whole cluster, such as a Kubernetes Service.
	// Skip that name even if it currently resolves only to this node.
	var serviceLabel string
	if seeds := j.cfg.Seeds(); len(seeds) == 1 {
		host, _, _ := net.SplitHostPort(seeds[0])
		serviceLabel, _, _ = strings.Cut(host, ".")
	}

	for _, name := range names {
		if label, _, _ := strings.Cut(name, "."); label == "*" || label == serviceLabel {
			continue
		}
		found, _ := j.resolver().Resolve(ctx, []string{net.JoinHostPort(name, "0")}) // empty on error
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

// checkRestart runs the startup checks for a node that is already a cluster member. It fails like
// checkPeers, and warns if the directory replica is missing.
func (j *joiner) checkRestart(ctx context.Context) error {
	if err := j.checkPeers(ctx); err != nil {
		return err
	}
	if !j.dir.Has(datadir.RaftDir) && len(j.record.Peers) > 0 {
		j.log.Warn("directory replica is missing; the node starts with an empty one and copies the state "+
			"from the leader, if there is one", "directory", j.dir.Path(datadir.RaftDir), "nodes", j.record.Peers)
	}
	return nil
}

// knownPeers returns the configured join addresses and the peer addresses in the cluster record.
func (j *joiner) knownPeers() []string { return slices.Concat(j.cfg.Seeds(), j.record.Peers) }

// checkPeers fails if a known peer has this node's ID, or if the cluster has moved to a version that this
// program lacks. It is best effort, because a node must be able to restart while its peers are down.
func (j *joiner) checkPeers(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, max(duplicateCheckTimeout, j.cfg.PeerTimeout/2))
	defer cancel()

	var tooOld error
	var isAccepted bool
	for _, result := range j.probeAll(ctx, j.knownPeers()) {
		refused, ok := errors.AsType[*peer.RefusedError](result.err)
		switch {
		case !ok:
			isAccepted = isAccepted || result.Cluster == j.record.Cluster
		case refused.Reason == peer.SameNode:
			return j.explainDuplicateID(&cluster.DuplicateNodeIDError{Address: result.address})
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

// explainDuplicateID wraps a duplicate node ID error with its likely cause and the fix.
func (j *joiner) explainDuplicateID(err error) error {
	return fmt.Errorf("data directory %s is a copy of a running node's; stop that node, or give this one a new "+
		"identity: remove %s, %s, %s/ and %s/ and start with --join (its disks are then reset): %w",
		j.cfg.Dir, datadir.IdentityFile, datadir.ClusterFile, datadir.RaftDir, datadir.SessionsDir, err)
}

// probeResult is a node's response to a discovery request.
type probeResult struct {
	peer.Introduction
	address string
	err     error
}

// probe sends a discovery request to the peer port at address.
func (j *joiner) probe(ctx context.Context, address string) probeResult {
	intro, err := peer.Discover(
		ctx,
		peer.DiscoverConfig{
			ID:       j.identity.Node,
			Address:  address,
			Network:  j.network,
			TLS:      j.tls,
			Insecure: j.cfg.AllowsInsecure(config.PeerListener),
		},
	)
	return probeResult{intro, address, err}
}

// probeAll probes up to maxConcurrentProbes of the addresses, chosen at random, in parallel.
func (j *joiner) probeAll(ctx context.Context, addresses []string) []probeResult {
	addresses, err := j.resolver().Resolve(ctx, addresses)
	if err != nil {
		j.log.Debug("seed did not resolve", "error", err)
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

// gossipResolver returns a function that maps peer addresses to the gossip addresses of those that
// respond and belong to this cluster.
func (j *joiner) gossipResolver() func(context.Context, []string) []string {
	limiter := &loglimit.Limiter{Interval: foreignClusterLogInterval}
	return func(ctx context.Context, peers []string) (gossip []string) {
		for _, r := range j.probeAll(ctx, peers) {
			switch {
			case r.err != nil:
				j.log.Debug("seed did not respond", "address", r.address, "error", r.err)
			case r.Gossip == "": // it has not joined yet, or is starting
			case r.Cluster != j.record.Cluster:
				if suppressed, ok := limiter.Allow(r.address, time.Now()); ok {
					j.log.Warn("seed belongs to another cluster", "address", r.address,
						"seed_cluster", r.Cluster, "cluster", j.record.Cluster, "suppressed", suppressed)
				}
			default:
				gossip = append(gossip, r.Gossip)
			}
		}
		return gossip
	}
}

// persistPeersLoop records the addresses of live peers, so that a restart needs no --join.
func (j *joiner) persistPeersLoop(members cluster.Members, stop <-chan struct{}) {
	recorded := j.record.Peers
	for {
		changed := members.Changed()
		var liveAddresses []string
		for _, m := range members.View().Nodes {
			if m.Seen && m.ID != j.identity.Node && len(liveAddresses) < maxRecordedPeers {
				liveAddresses = append(liveAddresses, m.PeerAddress)
			}
		}

		slices.Sort(liveAddresses)

		// Never record an empty list, because a node without recorded peers bootstraps a new Raft
		// group at its next start.
		if len(liveAddresses) > 0 && !slices.Equal(liveAddresses, recorded) {
			if err := j.dir.WriteCluster(j.record.Cluster, liveAddresses); err != nil {
				j.log.Warn("failed to persist peer addresses", "error", err)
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
