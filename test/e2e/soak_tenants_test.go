//go:build e2e

package e2e

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

const (
	soakPageBytes   = 16 << 10
	soakParts       = 2
	soakBucketBytes = 64 << 20
	soakCallTimeout = 4 * time.Second
)

// soakConfig leaves the fault cluster's own load in the default tenant, which is never purged.
const soakConfig = `
object-store: file://%s
object-store-size: %d
object-store-poll: 1s
flush-after: 1s
tenants:
  - {name: default, uids: [%d]}
  - {name: a, ram: 24MiB, nvme: 32MiB, tokens: [{secret: secret-of-tenant-a}]}
  - {name: b, ram: 24MiB, nvme: 32MiB, tokens: [{secret: secret-of-tenant-b}], writable-memory: true}
  - {name: c, ram: 8MiB, nvme: 12MiB, tokens: [{secret: secret-of-tenant-c}], max-age: %[4]v}
  - {name: d, ram: 8MiB, tokens: [{secret: secret-of-tenant-d}], max-age: %[4]v, ram-only: true}
`

// scope is one model of one tenant, which is the least that a purge selects.
type scope struct {
	tenant, model string
	maxAge        time.Duration // 0 for none
	purgesBegun   atomic.Int64
	purgesDone    atomic.Int64
}

func (s *scope) String() string { return s.tenant + "/" + s.model }

// pageHeader matches the start of a page: its scope, and the purges that had begun before its write.
var pageHeader = regexp.MustCompile(`KVPAGE\|(\w/m\d)\|(\d{5})\|`)

// page returns the contents of a page.
func (s *scope) page(hash paging.BlockHash, part int, purges int64) []byte {
	header := fmt.Appendf(nil, "KVPAGE|%s|%05d|", s, purges)
	sum := sha256.Sum256(fmt.Appendf(nil, "%s %x %d", header, hash[:], part))
	page := bytes.Repeat(sum[:], soakPageBytes/len(sum))
	copy(page, header)
	return page
}

// tenantLoad is the traffic of two tenants with priorities and sessions. One node gets most of
// it, and so spills. Calls may fail, but what they return must satisfy these invariants:
//
//   - Every page is the one that was asked for, and was not written before a finished purge.
//   - A tenant cannot find the other's blocks.
//   - A session has one owner in each epoch, and one block at each position.
//   - The bucket stays within its budget.
//
// It also runs a retentionLoad for one of those tenants, one with a maximum age and one that is RAM-only too.
type tenantLoad struct {
	*faultCluster
	bucket string
	scopes []*scope

	mu     sync.Mutex
	counts map[string]int
	facts  map[string]string // see checkUnchanged
}

// soakEngine sends one scope's requests to one node.
type soakEngine struct {
	*scope
	client    *client.Client
	namespace paging.NamespaceID
	session   *client.Session // kept across faults, so that a deposed owner gets appends too
}

// startTenantLoad starts the traffic, which ends with the test.
func startTenantLoad(c *faultCluster, bucket string) *tenantLoad {
	l := &tenantLoad{faultCluster: c, bucket: bucket, counts: map[string]int{}, facts: map[string]string{}}
	for _, tenant := range []string{"a", "b"} {
		l.scopes = append(l.scopes, &scope{tenant: tenant, model: "m0"}, &scope{tenant: tenant, model: "m1"})
	}

	for node := range faultClusterNodes {
		var engines []*soakEngine
		for _, s := range l.scopes {
			engines = append(engines, l.connect(node, s))
		}

		interval := 10 * requestInterval
		if node == survivorNode {
			interval = requestInterval
		}
		random := rand.New(rand.NewPCG(c.Config.Seed, uint64(node)))
		l.repeat(interval, func() { l.request(random, engines[random.IntN(len(engines))]) })
	}
	l.repeat(time.Second/2, l.checkBudget)

	for _, tenant := range []string{"c", "d"} {
		s := &scope{tenant: tenant, model: "m0", maxAge: soakMaxAge}
		l.scopes = append(l.scopes, s)
		l.startRetentionLoad(s, 10*requestInterval)
	}
	return l
}

// repeat calls f in the background until the test ends.
func (l *tenantLoad) repeat(interval time.Duration, f func()) {
	var running sync.WaitGroup
	l.t.Cleanup(running.Wait)
	running.Go(func() {
		for l.t.Context().Err() == nil && !l.t.Failed() {
			f()
			l.sleep(interval)
		}
	})
}

func (l *tenantLoad) connect(node int, s *scope) *soakEngine {
	c, err := workload.OpenClient(l.t.Context(), client.Config{
		Socket:       l.Fleet.Nodes[node].Daemon.Socket(),
		Token:        "secret-of-tenant-" + s.tenant,
		StagingBytes: 2 << 20,
	})
	l.must(err)
	l.t.Cleanup(func() { _ = c.Close() })

	ns := workload.NewNamespace("", 16 /* tokens */, soakPageBytes, soakPageBytes)
	ns.Layout.Model = s.model
	id, err := c.RegisterNamespace(l.t.Context(), ns)
	l.must(err)
	return &soakEngine{scope: s, client: c, namespace: id}
}

// count adds n to a counter, and returns its new value.
func (l *tenantLoad) count(what string, n int) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.counts[what] += n
	return l.counts[what]
}

// checkUnchanged fails the test if the subject had another value before.
func (l *tenantLoad) checkUnchanged(subject, value string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if earlier, ok := l.facts[subject]; ok && earlier != value {
		l.t.Errorf("%s was %s, and is now %s", subject, earlier, value)
	}
	l.facts[subject] = value
}

// randomPrompt returns a prompt that starts with one of an author's documents, of which a few are popular.
func randomPrompt(random *rand.Rand, author string) []paging.BlockHash {
	const documentBlocks = 20
	document, question := random.IntN(1+random.IntN(12)), random.IntN(2)

	hashes := make([]paging.BlockHash, 5+random.IntN(65))
	for i := range hashes {
		name := fmt.Appendln(nil, author, document, i)
		if i >= documentBlocks {
			name = fmt.Append(name, question)
		}
		hashes[i] = sha256.Sum256(name)
	}
	return hashes
}

// request makes one random call.
func (l *tenantLoad) request(random *rand.Rand, e *soakEngine) {
	ctx, cancel := context.WithTimeout(l.t.Context(), 2*soakCallTimeout)
	defer cancel()
	hashes := randomPrompt(random, []string{"both", e.tenant}[random.IntN(2)])

	var err error
	switch percentile := random.IntN(100); {
	case percentile < 55:
		err = l.prefill(ctx, e, hashes, nil)
	case percentile < 62:
		err = l.prefill(ctx, e, hashes, &paging.Retention{Priority: 70, TTL: 20 * time.Second})
	case percentile < 68:
		_, err = l.read(ctx, e, hashes[len(hashes)-5:], client.ModeSet)
	case percentile < 74:
		err = l.probe(ctx, e, randomPrompt(random, map[string]string{"a": "b", "b": "a"}[e.tenant]))
	case percentile < 75:
		_, err = e.client.Drop(ctx, e.namespace, hashes[len(hashes)-5:])
	case percentile < 76:
		_, err = e.client.Demote(ctx, e.namespace, hashes, client.TierRAM)
	default:
		err = l.appendBlock(ctx, random, e)
	}
	if err != nil {
		l.count("failed calls", 1)
	}
}

// prefill reads the cached prefix of a prompt and writes the rest.
func (l *tenantLoad) prefill(ctx context.Context, e *soakEngine, hashes []paging.BlockHash, r *paging.Retention) error {
	hits, err := l.read(ctx, e, hashes, client.ModePrefix)
	l.count("blocks requested", len(hashes))
	l.count("blocks hit", hits)
	if err != nil || hits == len(hashes) {
		return err
	}

	rest := client.ReserveRequest{Hashes: hashes[hits:], FirstBlock: hits}
	if hits > 0 {
		rest.Parent = hashes[hits-1]
	}
	return e.write(ctx, rest, r)
}

func (e *soakEngine) write(ctx context.Context, r client.ReserveRequest, retention *paging.Retention) error {
	// The count is read after the first reservation, so a purge that it omits must fence the write.
	purges := sync.OnceValue(e.purgesBegun.Load)
	fill := func(row, part int, dst []byte) error {
		copy(dst, e.page(r.Hashes[row], part, purges()))
		return nil
	}

	r.Namespace = e.namespace
	_, err := e.client.WriteBlocks(ctx, r, client.CommitOptions{Retention: retention, Durable: r.Durable}, fill)
	return err
}

// read fetches and verifies blocks, and returns how many hit.
func (l *tenantLoad) read(ctx context.Context, e *soakEngine, hashes []paging.BlockHash, m client.Mode) (int, error) {
	purgesDone := e.purgesDone.Load()
	lease, err := e.client.Fetch(ctx,
		client.FetchRequest{Namespace: e.namespace, Hashes: hashes, Mode: m, Timeout: soakCallTimeout})
	if err != nil {
		return 0, err
	}
	defer lease.ReleaseAsync()

	for i := range lease.Rows * soakParts {
		row, part := i/soakParts, i%soakParts
		view, ok := lease.Page(row, part)
		if !ok {
			continue
		}
		page := slices.Clone(view.Bytes())
		if err := view.Close(); err != nil {
			return 0, err
		}

		var purges int64
		if header := pageHeader.FindSubmatch(page[:32]); header != nil {
			purges, _ = strconv.ParseInt(string(header[2]), 10, 64)
		}
		if !bytes.Equal(page, e.page(hashes[row], part, purges)) {
			l.t.Errorf("%s got a wrong page from %v: %q", e, lease.Tiers[row], page[:32])
		} else if purges < purgesDone {
			l.t.Errorf("%s got %q from %v after purge %d", e, page[:18], lease.Tiers[row], purgesDone)
		}
		l.count("pages verified", 1)
	}
	return lease.UsableBlocks, nil
}

// probe looks for blocks that only the other tenant has written.
func (l *tenantLoad) probe(ctx context.Context, e *soakEngine, foreign []paging.BlockHash) error {
	found, err := e.client.Lookup(ctx, e.namespace, foreign, paging.PartSet{})
	if err != nil {
		return err
	}
	hits, err := l.read(ctx, e, foreign, client.ModeSet)
	if hits > 0 || slices.ContainsFunc(found.Tiers, func(t client.Tier) bool { return t != client.TierNone }) {
		l.t.Errorf("%s found the other tenant's blocks: %v", e, found.Tiers)
	}
	l.count("isolation probes", 1)
	return err
}

// appendBlock appends a unique block to the scope's session, for which all nodes compete.
func (l *tenantLoad) appendBlock(ctx context.Context, random *rand.Rand, e *soakEngine) (err error) {
	// A purge deletes sessions, so a name is checked only until the next one begins.
	const maxBlocks = 60
	purges := e.purgesDone.Load()
	appends := "appends of " + e.String()
	name := fmt.Sprint(e.model, "-", purges, "-", l.count(appends, 0)/maxBlocks)

	if e.session != nil && (e.session.Err() != nil || e.session.Info().Session != name) {
		e.closeSession()
	}
	if e.session == nil {
		e.session, err = e.client.OpenSession(ctx,
			client.SessionOptions{Name: name, Namespace: e.namespace, MigrateHere: random.IntN(3) == 0})
		if err != nil {
			return err
		}
		if _, lost := e.session.TakenOver(); lost > 0 { // this would explain a block that changes
			l.t.Logf("the takeover of %s/%s has lost %d blocks, which had no backup", e.tenant, name, lost)
		}
	}

	position, _ := e.session.Blocks()
	block := []paging.BlockHash{workload.TraceBlock(random.Uint64())}
	if err := e.write(ctx, client.ReserveRequest{Hashes: block, FirstBlock: int(position)}, nil); err != nil {
		return err
	}
	if err := e.session.Append(position, block); err != nil {
		return err
	}
	if err := e.session.Wait(ctx); err != nil {
		e.closeSession()
		return err
	}

	if info := e.session.Info(); e.purgesBegun.Load() == purges {
		l.checkUnchanged(fmt.Sprintf("the owner of %s/%s in epoch %d", e.tenant, name, info.Epoch), info.OwnerName)
		l.checkUnchanged(fmt.Sprintf("block %d of %s/%s", position, e.tenant, name), fmt.Sprint(block))
		l.count(appends, 1)
	}
	return nil
}

func (e *soakEngine) closeSession() {
	e.session.Close()
	e.session = nil
}

// fileSizes returns the size of each file below dir. Files may come and go meanwhile.
func fileSizes(dir string) map[string]int64 {
	sizes := map[string]int64{}
	_ = filepath.Walk(dir, func(path string, info fs.FileInfo, err error) error {
		if err == nil && info.Mode().IsRegular() {
			sizes[path] = info.Size()
		}
		return nil
	})
	return sizes
}

func (l *tenantLoad) packs() map[string]int64 { return fileSizes(filepath.Join(l.bucket, "packs")) }

func (l *tenantLoad) checkBudget() {
	// Only the packs that are in two listings are known to have existed together.
	first := l.packs()
	var used int64
	for path := range l.packs() {
		used += first[path]
	}
	if used > soakBucketBytes {
		l.t.Errorf("the bucket holds %d bytes, and its budget is %d", used, soakBucketBytes)
	}
}

// purge purges a tenant, a model or both through a node, and waits until that is done. An empty name
// selects all. It then searches every file for purged pages.
func (l *tenantLoad) purge(node int, tenant, model string) {
	ctx, cancel := context.WithTimeout(l.t.Context(), 3*time.Minute)
	defer cancel()

	line := "purge --yes --timeout 2m"
	selected := slices.Clone(l.scopes)
	if tenant != "" {
		line += " --tenant " + tenant
		selected = slices.DeleteFunc(selected, func(s *scope) bool { return s.tenant != tenant })
	}
	if model != "" {
		line += " --model " + model
		selected = slices.DeleteFunc(selected, func(s *scope) bool { return s.model != model })
	}

	for _, s := range selected {
		s.purgesBegun.Add(1)
	}

	// The command fails while a fault keeps a node from answering.
	for output, ok := l.command(node, line); !ok; output, ok = l.command(node, line) {
		if ctx.Err() != nil {
			l.t.Errorf("kvtier %s on %s: %s", line, harness.NodeName(node), output)
			return
		}
		l.sleep(faultDuration)
	}

	done := map[string]int64{}
	for _, s := range selected {
		s.purgesDone.Store(s.purgesBegun.Load())
		done[s.String()] = s.purgesDone.Load()
	}
	l.count("purges", 1)

	l.checkErased(l.bucket, done)
	for _, n := range l.Fleet.Nodes {
		l.checkErased(n.Config.Dir, done)
	}
}

// checkErased searches the files below dir for pages that were written before their scope's purge.
func (l *tenantLoad) checkErased(dir string, purgesDone map[string]int64) {
	for path := range fileSizes(dir) {
		data, _ := os.ReadFile(path)
		for _, header := range pageHeader.FindAllSubmatch(data, -1) {
			if purges, _ := strconv.ParseInt(string(header[2]), 10, 64); purges < purgesDone[string(header[1])] {
				l.t.Errorf("the purged page %s remains in %s", header[0], path)
				break
			}
		}
	}
}

// damagePacks truncates a few packs or changes one of their bytes. It never recreates a deleted pack.
func (l *tenantLoad) damagePacks(random *rand.Rand) {
	for path, size := range l.packs() {
		if size == 0 || random.IntN(10) > 0 {
			continue
		}
		if random.IntN(2) == 0 {
			_ = os.Truncate(path, random.Int64N(size))
		} else if f, err := os.OpenFile(path, os.O_WRONLY, 0); err == nil {
			_, _ = f.WriteAt([]byte("X"), random.Int64N(size))
			f.Close()
		}
	}
}

// warmHitRate lets the cache warm up, and returns the hit rate of the requests that follow.
func (l *tenantLoad) warmHitRate() (rate float64) {
	const blocks = 15_000
	for range 2 {
		requested, hit := l.count("blocks requested", 0), l.count("blocks hit", 0)
		l.must(harness.Poll(l.t.Context(), func() (bool, error) {
			return l.t.Failed() || l.count("blocks requested", 0) >= requested+blocks, nil
		}))
		rate = float64(l.count("blocks hit", 0)-hit) / blocks
	}
	return rate
}

// checkFeaturesWereUsed fails the test if an invariant held only because nothing tested it.
func (l *tenantLoad) checkFeaturesWereUsed(isLongRun bool) {
	used := []string{"pages verified", "isolation probes", "appends of a/m0", "purges"}
	if isLongRun {
		// In a short run, one fault or purge may excuse all of a tenant's prompts.
		used = append(used, "unexpired hits of c", "unexpired hits of d", "expired misses of c",
			"expired misses of d", "appends of d/m0", "packs with pages of c", "disk files with pages of c")
	}
	for _, counter := range []string{
		"kvtier_pool_spilled_bytes_total",
		"kvtier_object_store_uploaded_bytes_total",
		"kvtier_object_store_read_bytes_total",
	} {
		n, err := harness.SumCounters(l.t.Context(), l.Fleet.Nodes[survivorNode].Daemon.Socket(), counter)
		l.must(err)
		l.count(counter, int(n))
		used = append(used, counter)
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	l.t.Log(l.counts)
	for _, what := range used {
		if l.counts[what] == 0 {
			l.t.Errorf("%s: 0", what)
		}
	}
}
