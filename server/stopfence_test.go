package server_test

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/datadir"
)

// startEphemeralNode starts node b with remove-after-stop.
func startEphemeralNode(t *testing.T, join string) testNode {
	cfg := clusterConfig(t, join)
	cfg.Name, cfg.HTTPListen = "b", anyPort
	cfg.NeverVote, cfg.RemoveAfterStop = true, time.Second
	node := startNode(t, cfg)
	node.awaitReady(t)
	return node
}

func (n testNode) hasStopMarker() bool {
	_, err := os.Stat(filepath.Join(n.Config.Dir, datadir.StopMarker))
	return err == nil
}

// expectFenced checks that the node refuses engines and routers, and tells its operator why.
func (n testNode) expectFenced(t *testing.T) {
	t.Helper()
	conn := must(grpc.NewClient("unix:"+n.Socket(), grpc.WithTransportCredentials(insecure.NewCredentials())))
	defer conn.Close()
	_, err := kvtierv1.NewPagesServiceClient(conn).Lookup(t.Context(), &kvtierv1.LookupRequest{})
	if !errors.Is(kvstatus.Err(err), paging.ErrUnavailable) {
		t.Errorf("an engine gets %v, want ErrUnavailable", err)
	}

	url := fmt.Sprintf("http://%v/query", n.HTTPAddr())
	resp, err := http.DefaultClient.Do(must(http.NewRequestWithContext(t.Context(), http.MethodPost, url, nil)))
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusServiceUnavailable {
		t.Errorf("a router gets status %d, want 503", resp.StatusCode)
	}

	const reason = "until a quorum has seen it"
	status := fmt.Sprint(must(n.adminClient(t).Status(t.Context())))
	if notReady := n.Monitor().NotReady(); !strings.Contains(notReady, reason) || !strings.Contains(status, reason) {
		t.Errorf("the readiness (%s) or the status (%s) lacks the reason", notReady, status)
	}
}

func TestPurgeHoldsForANodeThatWasRemovedAfterItsStop(t *testing.T) {
	t.Parallel()
	voter := startNamedNode(t, "a", "")
	operator := voter.adminClient(t)
	node := startEphemeralNode(t, voter.PeerAddr())
	mustDrain(t, operator, "b")
	engine, hashes := node.connectTwoModelEngine(t), blockHashes(0, 4)
	writeDurably(t, engine.Client, engine.purged, hashes)
	writeDurably(t, engine.Client, engine.kept, hashes)

	node.mustStop(t)
	testutil.Eventually(t, "the audit log has the removal", func() bool {
		records := must(operator.Audit(t.Context(), time.Time{}, 100))
		return slices.ContainsFunc(records, func(r *kvtierv1.AuditRecord) bool {
			return r.Requester == "cluster" && r.Action == "node removed" && r.Subject == "b"
		})
	})
	awaitHealthy(t, operator, 1)
	mustPurge(t, operator)
	if status := must(operator.PurgeStatus(t.Context(), 0)); len(status.Nodes) != 1 {
		t.Errorf("the purge waits for the removed node: %v", status)
	}

	// The node returns while it cannot reach a quorum. Neither dropping the setting nor a second start lets it serve.
	voter.mustStop(t)
	node.Config.RemoveAfterStop = 0
	startNode(t, node.Config).mustStop(t)
	node = startNode(t, node.Config)
	node.expectFenced(t)

	voter.Config.Bootstrap, voter.Config.Join = false, node.PeerAddr()
	operator = startNode(t, voter.Config).adminClient(t)
	node.awaitReady(t)
	engine = node.connectTwoModelEngine(t)
	purged := must(engine.Lookup(t.Context(), engine.purged, hashes, paging.PartSet{})).UsableBlocks
	if kept := fetchPrefix(t, engine.Client, engine.kept, hashes, onePart); purged != 0 || kept != 4 {
		t.Errorf("%d purged and %d other blocks hit, want 0 and 4", purged, kept)
	}
	if must(operator.Undrain(t.Context(), "b")).WasCordoned {
		t.Error("the removal has not ended the cordon")
	}
	if node.hasStopMarker() {
		t.Error("the node would wait for a quorum after a crash")
	}
}

// The node cannot tell a lost announcement from a lost response.
func TestUnconfirmedStopFencesTheNode(t *testing.T) {
	t.Parallel()
	voter := startNamedNode(t, "a", "")
	node := startEphemeralNode(t, voter.PeerAddr())
	voter.mustStop(t)
	node.mustStop(t)
	startNode(t, node.Config).expectFenced(t)
}

func TestFencedNodeServesNoPeer(t *testing.T) {
	t.Parallel()
	voter := startNamedNode(t, "a", "")
	node := startEphemeralNode(t, voter.PeerAddr())
	writer, reader, hashes := node.connectTwoModelEngine(t), voter.connectTwoModelEngine(t), blockHashes(0, 4)
	writeDurably(t, writer.Client, writer.kept, hashes)
	testutil.Eventually(t, "the peer finds the blocks", func() bool {
		return must(reader.Lookup(t.Context(), reader.kept, hashes, paging.PartSet{})).UsableBlocks == len(hashes)
	})

	if err := node.RaiseStopFence(); err != nil {
		t.Fatal(err)
	}
	if got := fetchPrefix(t, reader.Client, reader.kept, hashes, onePart); got != 0 {
		t.Errorf("the peer has read %d blocks", got)
	}
}

// A replica may diverge, which fences its node in the same way, while engines are attached.
func TestFencedNodeServesNoAttachedEngine(t *testing.T) {
	t.Parallel()
	node := startNamedNode(t, "a", "")
	engine, hashes := node.connectTwoModelEngine(t), blockHashes(0, 4)
	write(t, engine.Client, engine.kept, hashes)

	if err := node.RaiseStopFence(); err != nil {
		t.Fatal(err)
	}
	lease, err := engine.Fetch(t.Context(), client.FetchRequest{Namespace: engine.kept, Hashes: hashes})
	if err == nil {
		t.Errorf("the engine has fetched %d blocks", lease.UsableBlocks)
		lease.ReleaseAsync()
	}
}
