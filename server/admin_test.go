package server_test

import (
	"bytes"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil/promlint"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/servertest"
)

// The AdminService calls correctly describe a node that stores 30 blocks, 3 of which one engine has
// leased.
func TestAdmin(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	cfg.Origins = map[string]string{"ram": "flag"}
	n := startNode(t, cfg)
	engine := n.attachRaw(
		t,
		noToken,
		&kvtierv1.Hello{Engine: "vllm", EngineVersion: "1.2", GroupId: "g", GroupSecret: groupSecret},
	)
	ns := engine.register(4096, onePart)
	hashes := blockHashes(0, 30)
	engine.put(ns, hashes)
	lease := engine.fetch(ns, hashes[:3], time.Minute)
	admin := kvtierv1.NewAdminServiceClient(engine.conn)

	// GetStatus reports the node's state, its counters and the origin of each setting.
	status, err := admin.GetStatus(t.Context(), &kvtierv1.GetStatusRequest{})
	if err != nil {
		t.Fatal(err)
	}
	if status.GetState() != "ready" || status.GetVersion() != "test" || status.GetAttachments() != 1 ||
		status.GetLeases() != 1 ||
		len(status.GetProblems()) != 0 {
		t.Errorf("GetStatus = %v, want a ready node with 1 attachment, 1 lease and no problems", status)
	}

	if got := status.GetCounters()["kvtier_tier_committed_blocks_total"]; got != 30 {
		t.Errorf("committed blocks %v, want 30", got)
	}

	ramSetting := ""
	for _, c := range status.GetConfig() {
		if c.GetName() == "ram" {
			ramSetting = c.GetValue() + " from " + c.GetOrigin()
		}
	}

	if ramSetting != "32MiB from flag" {
		t.Errorf("ram setting: got %q, want 32MiB from flag", ramSetting)
	}

	// ListTiers reports the stored and leased bytes of the only tier.
	tiers, err := admin.ListTiers(t.Context(), &kvtierv1.ListTiersRequest{})
	if err != nil || len(tiers.GetTiers()) != 1 || tiers.GetTiers()[0].GetPageBytes() != 30*4096 ||
		tiers.GetTiers()[0].GetLeasedBytes() != 3*4096 ||
		tiers.GetTiers()[0].GetBlocks() != 30 {
		t.Errorf("ListTiers = %v, %v; want one tier with 30 blocks, 3 of them leased", tiers, err)
	}

	// ListBlocks pages through all blocks in order.
	var listed []*kvtierv1.BlockInfo
	for token, pages := "", 0; pages == 0 || token != ""; pages++ {
		res, err := admin.ListBlocks(t.Context(), &kvtierv1.ListBlocksRequest{PageSize: 8, PageToken: token})
		if err != nil || pages > 5 {
			t.Fatalf("ListBlocks after %d pages: %v; want at most 6 pages and no error", pages, err)
		}
		listed = append(listed, res.GetBlocks()...)
		token = res.GetNextPageToken()
	}

	for i, b := range listed {
		if !bytes.Equal(b.GetBlockHash(), hashes[i][:]) {
			t.Errorf("block %d is out of order", i)
		}
	}

	if len(listed) != 30 || !bytes.Equal(listed[0].GetNamespaceId(), ns) || listed[0].GetTenant() != "default" {
		t.Errorf("listed %d blocks starting with %v, want 30 of the default tenant", len(listed), listed[0])
	}

	// GetBlock accepts a prefix of a hash, and can verify the page.
	block, err := admin.GetBlock(t.Context(),
		&kvtierv1.GetBlockRequest{BlockHash: hashes[4].String()[:20], Verify: true})
	if err != nil || len(block.GetPages()) != 1 || block.GetPages()[0].GetVerdict() != "ok" ||
		block.GetBlock().GetPosition() != 4 {
		t.Errorf("GetBlock = %v, %v; want position 4 and one intact page", block, err)
	}

	for hashPrefix, want := range map[string]error{
		"abc": paging.ErrInvalid, "zzzzzz": paging.ErrInvalid, strings.Repeat("f", 64): paging.ErrNotFound,
	} {
		_, err := admin.GetBlock(t.Context(), &kvtierv1.GetBlockRequest{BlockHash: hashPrefix})
		if !errors.Is(kvstatus.Err(err), want) {
			t.Errorf("block %s: %v, want %v", hashPrefix, err, want)
		}
	}

	// The status describes the engine.
	attached, err := admin.GetStatus(t.Context(), &kvtierv1.GetStatusRequest{})
	if err != nil || len(attached.GetClients()) != 1 {
		t.Fatalf("GetStatus = %v, %v; want one attachment", attached, err)
	}
	if a := attached.GetClients()[0]; a.GetEngine() != "vllm 1.2" || a.GetGroup() != "g" ||
		a.GetState() != "attached" ||
		a.GetLeasedBytes() != 3*4096 ||
		a.GetPid() == 0 {
		t.Errorf("got attachment %v, want the attached vllm 1.2 engine with 3 leased pages", a)
	}
	engine.release(lease.GetLeaseId())
}

// After each of ten requests with known overlap, the counters have their expected values and
// requested = hits + misses.
func TestCountersAreConsistent(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	cfg.HTTPListen = "127.0.0.1:0"
	node := startNode(t, cfg)
	engine := node.client(t, client.Config{})
	const pageBytes, blockTokens, newBlocksPerRequest = 4096, 16, 4
	ns, err := engine.RegisterNamespace(t.Context(), testNamespace(pageBytes, onePart))
	if err != nil {
		t.Fatal(err)
	}

	requestedBlocks, hitBlocks := 0, 0
	for i := range 10 {
		// Each request extends the one before it, whose blocks are cached by now.
		cachedBlocks := i * newBlocksPerRequest
		hashes := blockHashes(0, cachedBlocks+newBlocksPerRequest)
		lease, err := engine.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes})
		if err != nil || lease.UsableBlocks != cachedBlocks {
			t.Fatalf("request %d: got %d usable blocks, %v; want %d", i, lease.UsableBlocks, err, cachedBlocks)
		}
		if lease.ID != 0 {
			checkLease(t, lease, hashes, onePart)
		}

		requestedBlocks += len(hashes)
		hitBlocks += cachedBlocks
		missedBlocks := requestedBlocks - hitBlocks
		write(t, engine, ns, hashes)
		requestedTokens, missedTokens := blockTokens*requestedBlocks, blockTokens*missedBlocks
		values := scrape(t, "http://"+node.HTTPAddr().String()+"/metrics")
		for name, want := range map[string]int{
			`kvtier_cache_requested_tokens_total{model="m",tenant="default"}`:                 requestedTokens,
			`kvtier_cache_hit_tokens_total{model="m",tenant="default",tier="ram"}`:            blockTokens * hitBlocks,
			`kvtier_cache_missed_tokens_total{model="m",reason="not_found",tenant="default"}`: missedTokens,
			`kvtier_cache_read_bytes_total{model="m",tenant="default"}`:                       pageBytes * hitBlocks,
			`kvtier_cache_written_bytes_total{model="m",tenant="default"}`:                    pageBytes * len(hashes),
			"kvtier_tier_committed_blocks_total":                                              len(hashes),
			"kvtier_server_leases":                                                            0,
			"kvtier_server_reservations":                                                      0,
		} {
			if values[name] != fmt.Sprint(want) {
				t.Errorf("request %d: %s is %q, want %d", i, name, values[name], want)
			}
		}
	}
}

// scrape fetches Prometheus metrics from url and returns the value of each series.
func scrape(t testing.TB, url string) map[string]string {
	t.Helper()
	res, err := http.Get(url)
	if err != nil {
		t.Fatal(err)
	}
	defer res.Body.Close()

	b, err := io.ReadAll(res.Body)
	if err != nil || res.StatusCode != http.StatusOK {
		t.Fatalf("%s: %v, %v\n%s", url, res.Status, err, b)
	}

	out := map[string]string{}
	for line := range strings.Lines(string(b)) {
		if i := strings.LastIndexByte(line, ' '); i > 0 && !strings.HasPrefix(line, "#") {
			out[line[:i]] = strings.TrimSpace(line[i+1:])
		}
	}
	return out
}

// Metric names and units pass the Prometheus linter.
func TestMetricNames(t *testing.T) {
	t.Parallel()
	cfg := ramAndDiskConfig(t)
	cfg.HTTPListen = "127.0.0.1:0"
	n := startNode(t, cfg)
	res, err := http.Get("http://" + n.HTTPAddr().String() + "/metrics")
	if err != nil {
		t.Fatal(err)
	}
	defer res.Body.Close()

	problems, err := promlint.New(res.Body).Lint()
	if err != nil {
		t.Fatal(err)
	}

	for _, p := range problems {
		t.Errorf("%s: %s", p.Metric, p.Text)
	}
	http.DefaultClient.CloseIdleConnections()
}

func TestHealthEndpoints(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	cfg.HTTPListen = "127.0.0.1:0"
	n := startNode(t, cfg)
	for path, want := range map[string]int{"/healthz": 200, "/readyz": 200, "/metrics": 200, "/": 404} {
		res, err := http.Get("http://" + n.HTTPAddr().String() + path)
		if err != nil {
			t.Fatal(err)
		}
		res.Body.Close()
		if res.StatusCode != want {
			t.Errorf("%s: %d, want %d", path, res.StatusCode, want)
		}
	}
	http.DefaultClient.CloseIdleConnections()
}

// The abbreviated IDs shown in tables are accepted as input. An ambiguous prefix is rejected with
// its candidates.
func TestIDPrefixes(t *testing.T) {
	t.Parallel()
	n := startNode(t, servertest.Config(t))
	c := n.client(t, client.Config{Engine: "test"})
	adminClient := n.adminClient(t)

	// Vary the model name until two namespace IDs share their first four hex digits, and register
	// both.
	byPrefix := map[string]paging.Namespace{}
	var ids []string
	var sharedPrefix string
	for i := 0; ids == nil; i++ {
		ns := testNamespace(1000, onePart)
		ns.Layout.Model = strconv.Itoa(i)
		ns.Tenant = "default"
		sharedPrefix = ns.ID().String()[:4]
		other, known := byPrefix[sharedPrefix]
		byPrefix[sharedPrefix] = ns
		if !known {
			continue
		}

		for _, x := range []paging.Namespace{other, ns} {
			id, err := c.RegisterNamespace(t.Context(), x)
			if err != nil {
				t.Fatal(err)
			}
			write(t, c, id, blockHashes(0, 1))
			ids = append(ids, id.String())
		}
	}

	// A longer prefix identifies each of them, in upper or lower case.
	hash := blockHashes(0, 1)[0].String()
	for _, id := range ids {
		for _, prefix := range []string{id, id[:16], strings.ToUpper(id[:17])} {
			if got, err := adminClient.Namespace(t.Context(), prefix); err != nil || got.String() != id {
				t.Errorf("Namespace(%s) = %s, %v; want %s", prefix, got, err, id)
			}
		}
		if b, err := adminClient.Block(
			t.Context(),
			id[:16]+"/"+hash[:16],
			false,
		); err != nil ||
			hex.EncodeToString(b.Block.NamespaceId) != id {
			t.Errorf("Block by ID prefixes = %+v, %v; want a block of namespace %s", b, err, id)
		}
	}

	// An ambiguous prefix or hash gives an error that lists both namespaces.
	listsCandidates := func(err error) bool {
		return errors.Is(err, paging.ErrInvalid) && strings.Contains(err.Error(), ids[0][:16]) &&
			strings.Contains(err.Error(), ids[1][:16])
	}

	if _, err := adminClient.Namespace(t.Context(), sharedPrefix); !listsCandidates(err) {
		t.Errorf("ambiguous namespace prefix: got %v, want ErrInvalid listing both", err)
	}
	if _, err := adminClient.Block(t.Context(), hash, false); !listsCandidates(err) {
		t.Errorf("same hash in two namespaces: got %v, want ErrInvalid listing both", err)
	}
	if _, err := adminClient.Namespace(t.Context(), ids[0][:16]+"0000"); !errors.Is(err, paging.ErrUnknownNamespace) {
		t.Errorf("prefix without a match: got %v, want ErrUnknownNamespace", err)
	}

	for _, bad := range []string{"", "abc", "wxyz", hash + "00"} {
		if _, err := adminClient.Namespace(t.Context(), bad); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("Namespace(%q): got %v, want ErrInvalid", bad, err)
		}
	}
}
