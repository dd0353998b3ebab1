package demo

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"time"

	"go.yaml.in/yaml/v3"

	"github.com/kvtier/kvtier/server/api/console"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/tools/harness"
)

// Sizes of a node in the live demo. The conversations outgrow them, so that blocks are evicted.
const (
	liveHBM      = 32 << 20 // on each of two emulated devices
	liveRAM      = 128 << 20
	liveDisks    = 2
	liveNVMe     = 160 << 20 // per disk
	liveMetadata = 256 << 20 // allowance for the Raft log and the indexes
)

// LiveConfig configures "demo --ui".
type LiveConfig struct {
	Nodes   int // MinNodes to MaxNodes
	TempDir string

	// OnReady is called once the cluster is under load. An error ends the demo.
	OnReady func(*LiveCluster) error
	// OnError reports a failed request or migration, after which the demo goes on. It may be called
	// concurrently.
	OnError func(error)
}

// LiveCluster holds the addresses and the token of a running demo.
type LiveCluster struct {
	URL   string     `json:"url"`   // of the first node's console, with the token
	Token string     `json:"token"` // has the read-only role
	Nodes []LiveNode `json:"nodes"`
}

// LiveNode is one node of a running demo.
type LiveNode struct {
	Name    string `json:"name"`
	Console string `json:"console"` // URL without the token
	Socket  string `json:"socket"`
	PID     int    `json:"pid"`
}

// RunLive keeps a local cluster under load until ctx ends, and then removes it. The load goes on if
// the user drains or kills a node.
func RunLive(ctx context.Context, cfg LiveConfig) (err error) {
	work, err := harness.NewWorkspace(cfg.TempDir, int64(cfg.Nodes)*(liveDisks*liveNVMe+liveMetadata))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, work.Close()) }()

	// Each tenant's engines get their own token. The console gets a separate, read-only one.
	tokens := map[string]string{} // by tenant
	for _, m := range liveModels {
		tokens[m.tenant] = rand.Text()
	}
	live := &LiveCluster{Token: rand.Text()}
	configPath, err := writeLiveConfig(work.Dir, tokens, live.Token)
	if err != nil {
		return fmt.Errorf("write the configuration: %w", err)
	}

	fleet, err := harness.StartFleet(ctx, harness.NodeConfig{
		RAM: liveRAM, NVMe: liveNVMe, Disks: liveDisks, HBM: liveHBM,
		Args: []string{"--config", configPath, "--device", "host:1", "--http-listen", "127.0.0.1:0"},
	}, work.Dir, cfg.Nodes, false)
	if err != nil {
		return err
	}
	for i, n := range fleet.Nodes {
		defer func() { err = errors.Join(err, n.Daemon.Kill()) }() // the data is about to be deleted, so skip the flush
		live.Nodes = append(live.Nodes, LiveNode{
			Name:    harness.NodeName(i),
			Console: "http://" + n.Daemon.ReadyField("http") + console.Path,
			Socket:  n.Daemon.Socket(),
			PID:     n.Daemon.PID(),
		})
	}

	// The token goes in the fragment, which browsers do not send to the server.
	live.URL = live.Nodes[0].Console + "#token=" + live.Token

	return runLiveLoad(ctx, cfg, live, tokens)
}

// runLiveLoad runs the conversations of each model until ctx ends.
func runLiveLoad(ctx context.Context, cfg LiveConfig, live *LiveCluster, tokens map[string]string) error {
	ctx, cancel := context.WithCancel(ctx)
	var workers sync.WaitGroup
	defer workers.Wait()
	defer cancel()

	for _, m := range liveModels {
		load, err := openChatLoad(ctx, m, live.Nodes, tokens[m.tenant])
		if err != nil {
			return fmt.Errorf("attach the engines of %s: %w", m.name, err)
		}
		workers.Go(func() {
			defer load.close()
			load.run(ctx, cfg.OnError)
		})
	}

	if err := cfg.OnReady(live); err != nil {
		return err
	}
	<-ctx.Done()
	return nil
}

// writeLiveConfig writes the configuration that all nodes share, with the keys that a cluster with
// tenants needs, and returns its path.
func writeLiveConfig(dir string, engineTokens map[string]string, consoleToken string) (string, error) {
	const validity = 365 * 24 * time.Hour
	authority, ca, err := auth.NewAuthority("demo", time.Now(), validity)
	if err != nil {
		return "", err
	}
	request := auth.CertRequest{Identity: auth.Identity{Kind: auth.Node, Name: "demo"}, Validity: validity}
	node, err := authority.Issue(request, time.Now())
	if err != nil {
		return "", err
	}

	type object = map[string]any
	var tenants []object
	for name, secret := range engineTokens {
		tokens := []object{{"name": "engine", "secret": secret}}

		// Tokens are listed under tenants, so the console's token goes with whichever comes first.
		if len(tenants) == 0 {
			tokens = append(tokens, object{"name": "console", "secret": consoleToken, "role": "read-only"})
		}
		tenants = append(tenants, object{"name": name, "tokens": tokens})
	}

	path := func(name string) string { return filepath.Join(dir, name) }
	settings, err := yaml.Marshal(object{
		"tenants":    tenants,
		"tls":        object{"ca": path("ca.crt"), "cert": path("node.crt"), "key": path("node.key")},
		"gossip-key": path("gossip.key"),
		"staging":    "4MiB",

		// The nodes share a machine with a browser, so a short stall must not trigger an election.
		"election-timeout": "1s",
	})
	return path("kvtier.yaml"), errors.Join(
		err,
		os.WriteFile(path("ca.crt"), ca.Cert, 0o600),
		os.WriteFile(path("node.crt"), node.Cert, 0o600),
		os.WriteFile(path("node.key"), node.Key, 0o600),
		os.WriteFile(path("gossip.key"), []byte(auth.NewGossipKey()), 0o600),
		os.WriteFile(path("kvtier.yaml"), settings, 0o600),
	)
}
