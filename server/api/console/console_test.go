//go:build console

// These tests open the console of real nodes in Chromium. Run them with "make test-console".
package console_test

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/api/console"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/tools/demo"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

const pageBytes = 64 << 10

// kvtierBinary returns the path of the program under test.
func kvtierBinary() string { return cmp.Or(os.Getenv("KVTIER_BIN"), "../../../bin/kvtier") }

// Values for the standalone parameter of startNodes.
const clustered, standaloneNodes = false, true

// tempDir returns a directory whose path is short enough for Unix sockets.
func tempDir(t *testing.T) string {
	dir := must(os.MkdirTemp("", "kvt"))
	t.Cleanup(func() { os.RemoveAll(dir) })
	return dir
}

// startNodes starts a cluster, or standalone nodes, and kills them when the test ends.
func startNodes(t *testing.T, count int, standalone bool, args ...string) []*harness.Node {
	t.Helper()
	cfg := harness.NodeConfig{Program: kvtierBinary(), RAM: 64 << 20, NVMe: 64 << 20, Args: args}
	cfg.SetFlags("--http-listen", "127.0.0.1:0")
	if !standalone {
		cfg.SetFlags("--election-timeout", "2s", "--peer-timeout", "4s") // a busy machine is not a failure
	}

	fleet, err := harness.StartFleet(t.Context(), cfg, tempDir(t), count, standalone)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		for _, n := range fleet.Nodes {
			n.Daemon.Kill()
		}
	})
	return fleet.Nodes
}

// httpsArgs returns the arguments that give a node an HTTPS listener.
func httpsArgs(t *testing.T) []string {
	authority, _, err := auth.NewAuthority("test", time.Now(), time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	pair := must(authority.Issue(auth.CertRequest{Identity: auth.Identity{Kind: auth.Node, Name: "n1"}}, time.Now()))

	cert, key := filepath.Join(t.TempDir(), "node.crt"), filepath.Join(t.TempDir(), "node.key")
	err = auth.WriteFiles([]auth.File{{Path: cert, Bytes: pair.Cert}, {Path: key, Bytes: pair.Key}}, false)
	if err != nil {
		t.Fatal(err)
	}
	return []string{"--https-listen", "127.0.0.1:0", "--tls-cert", cert, "--tls-key", key}
}

// consoleURL returns the address of a node's console over HTTP.
func consoleURL(n *harness.Node) string {
	return "http://" + n.Daemon.ReadyField("http") + console.Path
}

// adminClient connects to a node's socket as its owner.
func adminClient(t *testing.T, n *harness.Node) *admin.Client {
	c := must(admin.Open(client.Config{Socket: n.Daemon.Socket(), CallTimeout: waitTimeout}))
	t.Cleanup(func() { c.Close() })
	return c
}

// engine is a client with one model.
type engine struct {
	workload.Engine
	t *testing.T
}

// attachEngine connects an engine that serves the given model. token may be empty.
func attachEngine(t *testing.T, n *harness.Node, token, model string) *engine {
	cfg := client.Config{Socket: n.Daemon.Socket(), Token: token, CallTimeout: waitTimeout}
	c := must(workload.OpenClient(t.Context(), cfg))
	t.Cleanup(func() { c.Close() })

	ns := workload.NewNamespace("", 16, pageBytes)
	ns.Layout.Model = model
	id := must(c.RegisterNamespace(t.Context(), ns))
	return &engine{
		workload.Engine{Client: c, Namespace: id, Parts: 1, Ledger: workload.NewLedger(), Stats: &workload.Stats{}},
		t,
	}
}

// blockHashes returns the hashes of count test blocks, starting at number from.
func blockHashes(from, count int) (hashes []paging.BlockHash) {
	for i := range count {
		hashes = append(hashes, workload.TraceBlock(uint64(from+i)))
	}
	return hashes
}

// store writes blocks as one chain.
func (e *engine) store(hashes []paging.BlockHash) {
	e.t.Helper()
	if err := e.Store(e.t.Context(), &workload.Chain{Hashes: hashes}, 0); err != nil {
		e.t.Fatal(err)
	}
}

// fetch fetches and releases blocks, to produce hits and misses.
func (e *engine) fetch(hashes []paging.BlockHash) {
	request := client.FetchRequest{Namespace: e.Namespace, Hashes: hashes, Timeout: waitTimeout}
	must(e.Client.Fetch(e.t.Context(), request)).ReleaseAsync()
}

// openSession creates a session with the given blocks. It is safe for concurrent use.
func (e *engine) openSession(name string, hashes []paging.BlockHash) {
	s, err := e.Client.OpenSession(e.t.Context(), client.SessionOptions{Name: name, Namespace: e.Namespace})
	if err == nil {
		defer s.Close()
		if len(hashes) > 0 {
			err = cmp.Or(s.Append(0, hashes), s.Wait(e.t.Context()))
		}
	}
	if err != nil {
		e.t.Errorf("session %s: %v", name, err)
	}
}

// TestEmptyClusterAndFailures checks every page of a healthy, empty cluster. It then kills the
// nodes one by one and checks that the console reports each failure.
func TestEmptyClusterAndFailures(t *testing.T) {
	t.Parallel()
	nodes := startNodes(t, 3, clustered)
	ui := openTab(t, consoleURL(nodes[0]))
	ui.waitForText(
		"Cluster Healthy tolerates 1 voter failure",
		"3 of 3",
		"Token hit rate –",
		"n1 .*ready.* n2 .*ready.* n3 .*ready",
	)
	ui.checkLayout("empty")
	for page, texts := range map[string][]string{
		"nodes":      {`n3 ready .* RAM \w+ 0 B of 64 MiB .* NVMe ready 0 B of 64 MiB`},
		"models":     {"No engine has used the cache yet", "default fair share", "No engine has registered"},
		"sessions":   {"There are no sessions"},
		"migrations": {"No drain or rebalance has run", "No session is migrating", "Requested by"},
		"misses":     {"No prompt has missed"},
	} {
		ui.open(page)
		ui.waitForText(texts...)
	}

	// One node's console shows the data of the other nodes.
	e := attachEngine(t, nodes[2], "", "llama")
	e.store(blockHashes(0, 16))
	e.openSession("orphan", blockHashes(0, 16))
	e.fetch(blockHashes(0, 17))
	ui.open("misses")
	ui.click("#refresh")
	ui.waitForText("n3 default llama 16 of 17")
	ui.open("")
	ui.waitForText(`n3 \w* ?ready 1 MiB of 64 MiB`)

	// With one node down, the cluster is degraded.
	nodes[2].Daemon.Kill()
	ui.waitForText("Node n3 is down", "Cluster Degraded", "2 of 3", "node n3 is not responding", `n3 \w* ?down – – – –`)
	ui.checkLayout("dead-node")
	ui.open("sessions")
	ui.waitForText("Node n3 is down", "orphan default llama owner down n3")
	ui.open("models")
	ui.waitForText("Tenants .* Incomplete: no response from n3")
	ui.open("")

	// With two nodes down, the quorum is lost.
	nodes[1].Daemon.Kill()
	ui.waitForText("Quorum lost", "Nodes n2, n3 are down", "Cluster No quorum 1 of 3 voters respond")
	ui.checkLayout("no-quorum")

	// The console also notices when its own node hangs, which unlike a crash causes no error.
	connectionLost := []string{"Connection lost", `from [\d:]+ and is not live`, "Cluster Unknown"}
	syscall.Kill(nodes[0].Daemon.PID(), syscall.SIGSTOP)
	ui.waitForText(connectionLost...)
	syscall.Kill(nodes[0].Daemon.PID(), syscall.SIGCONT)
	ui.waitForNoText("Connection lost")
	nodes[0].Daemon.Kill()
	ui.waitForText(append(connectionLost, "the node does not respond")...)
	ui.checkLayout("connection-lost")
}

// TestStandaloneNode opens a standalone node's console through a reverse proxy. It checks the hit
// rates, the explanation of misses, and that rates stay valid across a restart.
func TestStandaloneNode(t *testing.T) {
	t.Parallel()
	node := startNodes(t, 1, standaloneNodes)[0]
	node.Config.SetFlags("--http-listen", node.Daemon.ReadyField("http"))
	forwarder := httptest.NewServer(httputil.NewSingleHostReverseProxy(
		&url.URL{Scheme: "http", Host: node.Daemon.ReadyField("http")}))
	t.Cleanup(forwarder.Close)

	tab := openTab(t, strings.Replace(forwarder.URL, "127.0.0.1", "localhost", 1)+"/ui")
	tab.waitForText("Cluster Healthy standalone node", "1 of 1")
	engine := attachEngine(t, node, "", "llama")
	engine.store(blockHashes(0, 3))

	// Every fetch hits three blocks and misses a new one, which gives a hit rate of 75%.
	next := 100
	tab.await("the charts to show the traffic", func() bool {
		next++
		engine.fetch(append(blockHashes(0, 3), blockHashes(next, 1)...))
		return regexp.MustCompile(`All75.0%HBM0.0%RAM75.0%.* p50\d`).MatchString(tab.text(".charts"))
	})
	tab.waitForText("Token hit rate 75.0%")
	tab.open("models")
	tab.waitForText(`llama default \S+ 75.0% not found 25.0%`)
	for _, page := range []string{"sessions", "migrations"} {
		tab.open(page)
		tab.waitForText("This node is standalone")
	}

	// The console explains a past miss even after the engine has stored the block again.
	must(engine.Client.Drop(t.Context(), engine.Namespace, blockHashes(2, 1)))
	engine.fetch(blockHashes(0, 3))
	engine.store(blockHashes(0, 3))
	tab.open("misses")
	tab.waitForText("2 of 3")
	tab.eval(
		`[...document.querySelectorAll("tr")]
			.find((row) => row.innerText.includes("2 of 3")).querySelector("button").click()`,
	)
	tab.waitForText("Block 2 of a prompt with 3 blocks", "dropped dropped by", "Now hit here")
	tab.checkLayout("miss")

	// Block hashes can also be entered by hand.
	tab.fill("#blocks", fmt.Sprint(blockHashes(1, 3)))
	tab.click("#explain")
	tab.waitForText("usable prefix is 2 of these 3 blocks", `0 to 1 \w+ hit here`, "never stored")
	tab.fill("#blocks", "xyz")
	tab.click("#explain")
	tab.waitForText("Cannot explain: enter either block hashes")

	// Counters that a restart resets must not give negative rates.
	tab.open("")
	err := node.Crash(t.Context(), func() error {
		tab.waitForText("Connection lost")
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	tab.waitForText("Cluster Healthy", `Read0 B/s`)
	lowest := `Math.min(...(await import("./traffic.js")).samples.map((s) => s.deltas?.usage.tokens ?? 0))`
	evalLowest := chromedp.Evaluate[float64]("(async () => "+lowest+")()", chromedp.EvalAwaitPromise)
	if got := must(chromedp.Run(tab.ctx, evalLowest)); got != 0 {
		t.Errorf("the lowest token count of a sample is %v, want 0", got)
	}
}

// TestTenThousandSessions checks paging, searching and the details of a session in a long list.
func TestTenThousandSessions(t *testing.T) {
	t.Parallel()
	const sessions, writers = 10_000, 100
	n := startNodes(t, 1, clustered)[0]
	e := attachEngine(t, n, "", "llama")
	var opening sync.WaitGroup
	for w := range writers {
		opening.Go(func() {
			for i := w; i < sessions && !t.Failed(); i += writers {
				e.openSession(fmt.Sprintf("chat-%04d", i), nil)
			}
		})
	}
	opening.Wait()
	e.store(blockHashes(0, 16))
	e.openSession("chat-9876", blockHashes(0, 20))

	ui := openTab(t, consoleURL(n)+"#/sessions")
	ui.waitForText("1 to 50 of 10,000", "chat-0000 .* chat-0049")
	if rows := ui.eval(`document.querySelectorAll("tbody tr").length`); rows != "50" {
		t.Errorf("the table has %s rows, want 50", rows)
	}
	ui.checkLayout("list")
	ui.click("#next")
	ui.waitForText("51 to 100 of 10,000", "Idle chat-0050 .* chat-0099")
	ui.click("#previous")
	ui.waitForText("1 to 50 of 10,000", "Idle chat-0000")
	ui.click("#next")
	ui.waitForText("51 to 100")

	// The search ignores case. A result leads to the details, and from there to an explanation.
	ui.fill("#search", "CHAT-98")
	ui.waitForText("1 to 50 of 100", "Idle chat-9800")
	ui.fill("#search", "no-such-name")
	ui.waitForText("No session matches")
	ui.fill("#search", "9876")
	ui.waitForText("1 to 1 of 1", "chat-9876 default llama active n1 320 RAM 1 MiB · 4 of 20 blocks absent")
	ui.click("tbody a")
	ui.waitForText("Session chat-9876", "0 to 15 n1 RAM", "16 to 19 no node")
	ui.checkLayout("details")
	ui.click("tbody tr:last-child a")
	ui.waitForText(`16 to 19 \w+ never stored`)
}

// TestDrainProgress checks that the console shows a running migration, a running drain and its
// completion.
func TestDrainProgress(t *testing.T) {
	t.Parallel()
	nodes := startNodes(t, 2, clustered)
	e := attachEngine(t, nodes[1], "", "llama")
	e.store(blockHashes(0, 512))
	e.openSession("long-chat", blockHashes(0, 512))
	ui := openTab(t, consoleURL(nodes[0])+"#/migrations")
	ui.waitForText("No drain or rebalance has run")

	// At this rate a migration or a drain takes two minutes. Both continue after the call is cancelled.
	const slowRate = 256 << 10
	operator := adminClient(t, nodes[0])
	ctx, detach := context.WithCancel(t.Context())
	defer detach()
	operator.MigrateSession(ctx, client.MigrateRequest{Session: "long-chat", To: "n1", MaxBytesPerSecond: slowRate},
		func(_ *kvtierv1.MigrationPlan, p *kvtierv1.MigrationProgress) {
			if p != nil {
				detach()
			}
		})
	ui.waitForText(`long-chat default n2 → n1 8,192 copying: .* of 32 MiB`)
	ui.checkLayout("migrating")
	if err := operator.CancelMigration(t.Context(), "", "long-chat"); err != nil {
		t.Fatal(err)
	}
	ui.waitForText("No session is migrating")

	// The blocks that the migration has copied are not part of the drain, so the total is a little less.
	ctx, detach = context.WithCancel(t.Context())
	defer detach()
	const dryRun = false
	slow := admin.PlanOptions{NodeBytesPerSecond: slowRate}
	operator.Drain(ctx, "n2", slow, dryRun, func(_ *kvtierv1.PlanProposal, s *kvtierv1.PlanStatus) {
		if s != nil {
			detach()
		}
	})
	ui.waitForText(`Drain n2 running ([1-9][\d.]* KiB|[1-9](\.\d+)? MiB) of [23]\d[\d.]* MiB`)
	ui.checkLayout("running")
	ui.open("")
	ui.waitForText("Drain n2 running", `n2 \w* ?draining`)

	// Raising the rate finishes the same drain.
	fast := admin.PlanOptions{NodeBytesPerSecond: 1 << 30}
	must(operator.Drain(t.Context(), "n2", fast, dryRun, func(*kvtierv1.PlanProposal, *kvtierv1.PlanStatus) {}))
	ui.waitForText(`n2 \w* ?drained`)
	ui.open("migrations")
	ui.waitForText(`Drain n2 done [\d.]+ MiB copied 1`, "No session is migrating", "session moved default/long-chat")
}

// If the node requires a client certificate, the console says where to present it, and asks for no token.
func TestCertificateIsRequired(t *testing.T) {
	t.Parallel()
	args := httpsArgs(t)
	authority := args[slices.Index(args, "--tls-cert")+1] // any certificate will do, because the browser presents none
	node := startNodes(t, 1, true /* standalone */, append(args, "--tls-ca", authority, "--tls-client-auth")...)[0]

	tab := openTab(t, consoleURL(node))
	tab.waitForText("A client certificate is required", `connect to its port \d+ with HTTPS`)
	if tab.eval(`document.getElementById("token").checkVisibility()`) != "false" {
		t.Error("the console asks for a token, which cannot work")
	}
	tab.checkLayout("certificate")
}

// The console shows nothing without an administrator's token, and shows hostile names as text.
func TestAuthorizationAndEscaping(t *testing.T) {
	t.Parallel()
	const (
		engineToken, viewerToken = "the-engine-token-0123", "the-viewer-token-0123"

		tenant  = "__proto__" // tenant names cannot hold markup
		model   = `"'></option></select></script><img src=x onerror=alert(1)>${alert(2)}&amp;`
		session = `<img%20src=x><svg&onload=alert(3)>"'#?a=b\`
	)
	configPath := filepath.Join(tempDir(t), "kvtier.yaml")
	configure := func(viewerRole string) {
		text := fmt.Sprintf("tenants: [{name: %s, tokens: [{secret: %s}, {secret: %s, role: %s}]}]",
			tenant, engineToken, viewerToken, viewerRole)
		err := cmp.Or(os.WriteFile(configPath+".new", []byte(text), 0o600), os.Rename(configPath+".new", configPath))
		if err != nil {
			t.Fatal(err)
		}
	}
	configure("read-only")
	node := startNodes(t, 1, clustered, append(httpsArgs(t), "--config", configPath)...)[0]

	engine := attachEngine(t, node, engineToken, model)
	engine.store(blockHashes(0, 4))
	engine.fetch(blockHashes(0, 5))
	engine.openSession(session, blockHashes(0, 4))
	engine.openSession("closed"+session, nil)
	if err := adminClient(t, node).CloseSession(t.Context(), tenant, "closed"+session); err != nil {
		t.Fatal(err)
	}

	// Add a miss for a model with a very long name. Either miss can be listed first, so both must
	// be for blocks that were never stored.
	attachEngine(t, node, engineToken, "\u202e"+strings.Repeat("W", 200)).fetch(blockHashes(100, 1))

	// Only a token with at least the read-only role signs in.
	tab := openTab(t, "https://"+node.Daemon.ReadyField("https")+console.Path+"#/models")
	checkSignedOut := func(reason string) {
		t.Helper()
		tab.waitForText("Sign in", reason)

		// A denial may name the tenant of the token that was presented.
		html := strings.Replace(tab.eval("document.body.outerHTML"), "an engine of tenant "+tenant, "", 1)
		if strings.Contains(html, tenant) || strings.Contains(html, "n1") {
			t.Errorf("the signed-out page still contains cluster data: %s", html)
		}
	}
	checkSignedOut("Not signed in")
	tab.checkLayout("sign-in")
	tab.signIn("a-wrong-token-0123456")
	checkSignedOut("rejected: unknown token")
	tab.signIn(engineToken)
	checkSignedOut("rejected: .* read-only role")
	tab.signIn(viewerToken)

	// Every page shows the hostile names literally.
	waitForEscapedText := func(texts ...string) {
		t.Helper()
		for _, text := range texts {
			tab.waitForText(regexp.QuoteMeta(text))
		}
		if count := tab.eval(`document.querySelectorAll("main :is(img, svg, script)").length`); count != "0" {
			t.Errorf("a name was parsed as HTML and created %s elements", count)
		}
	}
	waitForEscapedText("signed in with a token", model+" "+tenant+" 80 80.0%", tenant+" fair share", "Misses")
	tab.checkLayout("names")
	tab.do(chromedp.EmulateViewport(1300, 900))
	tab.await("long names to leave room for all columns of the first table", func() bool {
		return tab.eval(`((e) => e.scrollWidth <= e.clientWidth)(document.querySelector(".scroll"))`) == "true"
	})
	tab.open("misses")
	tab.click("[data-miss]")
	waitForEscapedText(tenant+": "+model, tenant+" "+model+" 4 of 5", "Now never stored")
	tab.checkLayout("misses")
	tab.open("migrations")
	waitForEscapedText(tenant + "/closed" + session)
	tab.open("sessions")
	tab.fill("#search", session)
	waitForEscapedText("1 to 1 of 1", session+" "+tenant+" "+model)
	tab.click("tbody a")
	waitForEscapedText("Session "+session, "0 to 3 n1 RAM")

	// Signing out clears the page, and so does losing the role.
	tab.click("#sign-out")
	checkSignedOut("Not signed in")
	tab.signIn(viewerToken)
	waitForEscapedText("Session " + session)
	configure("engine")
	checkSignedOut("rejected: .* read-only role")
}

// "kvtier demo --ui" fills every page, survives the loss of a node and cleans up.
func TestDemo(t *testing.T) {
	t.Parallel()
	dir := tempDir(t)
	cmd := exec.Command(kvtierBinary(), "demo", "--ui", "--temp-dir", dir, "--output", "json")
	cmd.Stderr = t.Output()
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	output, input, _ := os.Pipe()
	defer output.Close()
	cmd.Stdout = input

	exited := make(chan error, 1)
	if err := harness.Launch(cmd, func(err error) { exited <- err; close(exited) }); err != nil {
		t.Fatal(err)
	}
	input.Close()
	t.Cleanup(func() {
		cmd.Process.Kill()
		<-exited
	})

	// The demo prints the address of its console, which includes a token.
	var live demo.LiveCluster
	if err := json.NewDecoder(output).Decode(&live); err != nil {
		t.Fatal(err)
	}
	ui := openTab(t, live.URL)
	ui.waitForText("3 of 3", "12 engine connections", `Token hit rate [1-9]`, `All[1-9]`, `p99[1-9]`, `Read[1-9]`)
	if address := ui.eval("location.href"); strings.Contains(address, live.Token) {
		t.Errorf("the address still holds the token: %s", address)
	}
	ui.checkLayout("overview")

	for page, texts := range map[string][]string{
		"nodes": {"n3 .* host:0 .* host:1 .* RAM .*/n3/nvme0 .*/n3/nvme1"},
		"models": {
			"Llama-3.3.* chat", "Qwen3.* agents", "Mistral.* search", `Tenants .* agents .* Namespaces .* Misses`,
		},
		"sessions":   {`task-\d+ agents Qwen`, `RAM [\d.]+ MiB`},
		"misses":     {`Why\? [\d:]+ n2 `},
		"migrations": {`session moved \w+/\w+-\d+`},
	} {
		ui.open(page)
		ui.await("data on page "+page, func() bool {
			ui.eval(`document.querySelector("#refresh")?.click()`)
			return regexp.MustCompile(texts[0]).MatchString(ui.text("body"))
		})
		ui.waitForText(texts...)
		ui.checkLayout(page)
	}

	// Traffic continues when a node dies.
	syscall.Kill(live.Nodes[2].PID, syscall.SIGKILL)
	ui.open("")
	ui.waitForText("Node n3 is down", `Read[1-9]`)

	// An interrupt stops all nodes and removes their files.
	cmd.Process.Signal(os.Interrupt)
	if err := <-exited; err != nil {
		t.Errorf("the demo exited with %v", err)
	}
	if left := must(os.ReadDir(dir)); len(left) > 0 {
		t.Errorf("the demo did not remove %v", left)
	}
	for _, n := range live.Nodes {
		if syscall.Kill(n.PID, 0) == nil {
			t.Errorf("node %s is still running", n.Name)
		}
	}
}
