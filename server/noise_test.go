package server_test

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"runtime/metrics"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// This file sends noise, meaning random bytes, to every listener of a node. The noise may follow a
// preface: the valid first bytes of the listener's protocol, which let it reach deeper into the
// parser.

// noise returns n deterministic random bytes.
func noise(seed uint64, n int) []byte {
	var key [32]byte
	binary.LittleEndian.PutUint64(key[:], seed)
	b := make([]byte, n)
	_, _ = rand.NewChaCha8(key).Read(b) // never fails
	return b
}

const (
	maxNoiseBytes = 64 << 10
	// closeTimeout is how long the node may take to close a connection. It is far above the longest
	// handshake timeout, which is 10 s.
	closeTimeout = 2 * time.Minute
)

// noiseLength returns the noise length for a round, favoring short lengths.
func noiseLength(round int) int {
	if round%4 == 1 {
		return 1 + round/4
	}
	return 1 + round*997%maxNoiseBytes
}

// sendNoise opens one connection per round, writes a preface and noise to each, and waits for the
// node to close them. Half of the connections then close their write side, and the others stay
// silent until the node's handshake timeout. With -short, all of them close their write side.
func sendNoise(t *testing.T, network, address, preface string, seed uint64, rounds int) {
	t.Helper()
	var wg sync.WaitGroup
	for round := range rounds {
		b := append([]byte(preface), noise(seed+uint64(round), noiseLength(round))...)
		wg.Go(func() {
			conn, err := net.Dial(network, address)
			if err != nil {
				t.Error(err)
				return
			}
			defer conn.Close()

			if err := conn.SetDeadline(time.Now().Add(closeTimeout)); err != nil {
				t.Error(err)
				return
			}

			_, _ = conn.Write(b) // the other side may have closed it by then
			if halfCloser, ok := conn.(interface{ CloseWrite() error }); ok && (round%2 == 0 || testutil.Short()) {
				_ = halfCloser.CloseWrite()
			}

			for {
				_, err := conn.Read(make([]byte, 1<<10))
				var timeout net.Error
				if errors.As(err, &timeout) && timeout.Timeout() {
					t.Errorf("%s %s, preface %.20q, seed %d: not closed within %v",
						network, address, preface, seed+uint64(round), closeTimeout)
				}
				if err != nil {
					return
				}
			}
		})
	}
	wg.Wait()
}

// sendNoiseUDP is like sendNoise, with datagrams.
func sendNoiseUDP(t *testing.T, address, preface string, seed uint64, rounds int) {
	t.Helper()
	conn, err := net.Dial("udp", address)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()

	tick := time.NewTicker(time.Millisecond) // pace the packets to avoid overflowing the socket buffer
	defer tick.Stop()

	for round := range rounds {
		_, err := conn.Write(append([]byte(preface), noise(seed+uint64(round), min(noiseLength(round), 32<<10))...))
		if err != nil {
			t.Error(err)
		}
		<-tick.C
	}
}

// runtimeMappedBytes returns the memory mapped by the Go runtime.
func runtimeMappedBytes() uint64 {
	s := []metrics.Sample{{Name: "/memory/classes/total:bytes"}}
	metrics.Read(s)
	return s[0].Value.Uint64()
}

// Every listener rejects, closes and counts connections that send random bytes, with or without a
// valid preface. Memory use stays bounded and the cluster is unaffected.
func TestRandomBytesIntoEveryListener(t *testing.T) {
	cfg := clusterConfig(t, "")
	cfg.Listen = "127.0.0.1:0"
	cfg.HTTPListen = "127.0.0.1:0"
	node := startNode(t, cfg)
	other := startNode(t, clusterConfig(t, node.PeerAddr()))
	local := node.client(t, client.Config{Engine: "test"})
	remote := other.client(t, client.Config{Engine: "test"})
	var ns paging.NamespaceID
	for _, engine := range []*client.Client{local, remote} {
		var err error
		if ns, err = engine.RegisterNamespace(t.Context(), testNamespace(10000, twoParts)); err != nil {
			t.Fatal(err)
		}
	}

	hashes := blockHashes(0, 20)
	write(t, local, ns, hashes)
	testutil.Eventually(t, "the other node sees the blocks",
		func() bool { return fetchPrefix(t, remote, ns, hashes, twoParts) == len(hashes) })
	write(t, remote, ns, hashes) // a node does not claim the blocks that it has only borrowed

	// Gossip messages are labeled with the cluster ID, so read that from the data directory.
	var record struct{ Cluster string }
	data, err := os.ReadFile(filepath.Join(cfg.Dir, "cluster.json"))
	if err != nil || json.Unmarshal(data, &record) != nil {
		t.Fatal(err)
	}

	adminClient := other.adminClient(t)

	// describeCluster summarizes the state that noise must not change.
	describeCluster := func() string {
		nodes, err := adminClient.Nodes(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		var out bytes.Buffer
		for _, info := range nodes {
			fmt.Fprintln(&out, info.Name, string(info.Node), info.State, info.Incarnation,
				info.InGossip, info.PeerAddress, info.Claims, "claims")
		}
		stats := node.Metrics()
		fmt.Fprintln(&out, stats.Attachments, stats.Leases, stats.Reservations,
			stats.Hierarchy.Namespaces, stats.Cluster.NodesSeen)
		return out.String()
	}

	// Wait until the summary shows both nodes up, each with the claim of its 20 blocks.
	var before string
	testutil.Eventually(t, "both nodes have claimed their blocks", func() bool {
		before = describeCluster()
		return strings.Count(before, " up 1 true ") == 2 && strings.Count(before, " 1 claims\n") == 2
	})

	bytesBefore := runtimeMappedBytes()

	// Each listener has its own valid prefaces and its own counter of refusals. A gossip preface is
	// the cluster's label followed by a memberlist message type.
	const http2Preface = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
	gossipLabel := "\xf4" + string(rune(len(record.Cluster))) + record.Cluster
	grpcRefusals := func() uint64 { return node.Metrics().RPC.RefusedPeers }
	httpRefusals := func() uint64 { return node.Metrics().HTTPRefused }
	fdSocketRefusals := func() uint64 { return node.Metrics().FDConnsRefused }
	gossipRefusals := func() uint64 { return uint64(node.Metrics().Cluster.GossipRefused) }
	peerRefusals := func() (sum uint64) {
		for _, count := range node.Metrics().Cluster.Mux.Refused {
			sum += uint64(count)
		}
		return sum
	}

	rounds := testRounds(t, 20)
	type target struct{ network, address, preface string }
	var wg sync.WaitGroup
	for i, listener := range []struct {
		name          string
		countRefusals func() uint64
		targets       []target
	}{
		{"gRPC", grpcRefusals, []target{
			{"unix", node.Config.Socket, ""},
			{"unix", node.Config.Socket, http2Preface},
			{"tcp", node.Addr().String(), ""},
			{"tcp", node.Addr().String(), http2Preface},
		}},
		{"HTTP", httpRefusals, []target{
			{"tcp", node.HTTPAddr().String(), ""},
			{"tcp", node.HTTPAddr().String(), "GET /metrics HTTP/1.1\r\nHost: x\r\n"},
		}},
		{"fd socket", fdSocketRefusals, []target{
			{"unixpacket", node.Config.FDSocket, ""},
			{"unixpacket", node.Config.FDSocket, "KVTH\x01\x00\x01\x00\x10\x00\x00\x00"},
		}},
		{"peer port", peerRefusals, []target{
			{"tcp", node.PeerAddr(), ""},
			{"tcp", node.PeerAddr(), "kvtp\x01\x24"},
		}},
		{"gossip", gossipRefusals, []target{
			{"tcp", node.GossipAddr(), ""},
			{"tcp", node.GossipAddr(), gossipLabel + "\x06"},
			{"tcp", node.GossipAddr(), gossipLabel + "\x09"},
			{"tcp", node.GossipAddr(), gossipLabel + "\x0a"},
			{"udp", node.GossipAddr(), ""},
			{"udp", node.GossipAddr(), gossipLabel + "\x04"},
			{"udp", node.GossipAddr(), gossipLabel + "\x07"},
			{"udp", node.GossipAddr(), gossipLabel + "\x09"},
		}},
	} {
		countBefore := listener.countRefusals()
		var senders sync.WaitGroup
		for j, dest := range listener.targets {
			seed := uint64(1000*i + 100*j)
			senders.Go(func() {
				if dest.network == "udp" {
					sendNoiseUDP(t, dest.address, dest.preface, seed, rounds)
				} else {
					sendNoise(t, dest.network, dest.address, dest.preface, seed, rounds)
				}
			})
		}

		wg.Go(func() {
			senders.Wait()

			// Noise can be valid by chance, and UDP packets can be lost.
			want := uint64(rounds * len(listener.targets) * 9 / 10)
			tick := time.NewTicker(10 * time.Millisecond)
			defer tick.Stop()
			deadline := time.Now().Add(closeTimeout)
			for ; listener.countRefusals() < countBefore+want; <-tick.C {
				if time.Now().After(deadline) {
					t.Errorf("%s: counted %d refusals, want %d",
						listener.name, listener.countRefusals()-countBefore, want)
					return
				}
			}
		})
	}

	wg.Wait()

	// Afterwards, memory is bounded and the node and its cluster still work.
	const maxGrowthBytes = 256 << 20
	if growth := runtimeMappedBytes() - bytesBefore; growth > maxGrowthBytes {
		t.Errorf("memory grew by %d bytes, want at most %d", growth, maxGrowthBytes)
	}

	t.Logf("the cluster was\n%s\nand is\n%s", before, describeCluster())

	// Retry, because a busy node can briefly drop out of gossip.
	testutil.Eventually(t, "the cluster state is unchanged", func() bool { return describeCluster() == before })
	rawClient := node.attachRaw(t, noToken, &kvtierv1.Hello{})
	outcomes := rawClient.put(rawClient.register(4096, onePart), blockHashes(0, 1))
	if !bytes.Equal(outcomes, []byte{committed}) {
		t.Errorf("write after the noise: got outcomes %v, want committed", outcomes)
	}

	more := blockHashes(100, 10)
	write(t, local, ns, more)
	testutil.Eventually(t, "the other node sees the new blocks",
		func() bool { return fetchPrefix(t, remote, ns, more, twoParts) == len(more) })
}
