package demo

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

// liveModel describes the simulated traffic of one model. Pages are far smaller than the real model's.
type liveModel struct {
	tenant, name  string
	sessionPrefix string
	pageBytes     int64
	turnInterval  time.Duration // mean
	promptBlocks  int           // system prompt that all conversations share
	turnBlocks    int           // maximum number of blocks that a turn adds
	maxBlocks     int           // length at which a conversation ends
	device        string        // device into whose HBM pages are fetched; empty for RAM
}

var liveModels = []liveModel{
	{
		tenant: "chat", name: "meta-llama/Llama-3.3-70B-Instruct", sessionPrefix: "chat",
		pageBytes: 64 << 10, turnInterval: 100 * time.Millisecond, promptBlocks: 8, turnBlocks: 8, maxBlocks: 96,
	},
	{
		tenant: "chat", name: "meta-llama/Llama-3.1-8B-Instruct", sessionPrefix: "support", device: "host:0",
		pageBytes: 32 << 10, turnInterval: 150 * time.Millisecond, promptBlocks: 12, turnBlocks: 6, maxBlocks: 48,
	},
	{
		tenant: "agents", name: "Qwen/Qwen3-Coder-30B-A3B-Instruct", sessionPrefix: "task",
		pageBytes: 64 << 10, turnInterval: 200 * time.Millisecond, promptBlocks: 24, turnBlocks: 16, maxBlocks: 192,
	},
	{
		tenant: "search", name: "mistralai/Mistral-Small-3.2-24B", sessionPrefix: "query", device: "host:1",
		pageBytes: 32 << 10, turnInterval: 250 * time.Millisecond, promptBlocks: 4, turnBlocks: 32, maxBlocks: 40,
	},
}

const (
	liveBlockTokens     = 64
	conversationsInUse  = 48  // per model
	misroutedShare      = 0.1 // fraction of turns also sent to a random node, to cause remote hits
	turnTimeout         = 10 * time.Second
	errorReportInterval = 30 * time.Second
	migrationInterval   = 30 * time.Second // mean, per model
	migrationSeconds    = 8                // slow enough to watch
	sessionTTL          = 10 * time.Minute // expires sessions that were abandoned after a failure
)

// conversation is one simulated chat: its session and the hashes of its blocks so far.
type conversation struct {
	session string
	hashes  []paging.BlockHash
	node    int // index of the node that last owned the session
}

// chatLoad plays multi-turn conversations with one model against an engine on each node.
type chatLoad struct {
	model     liveModel
	nodes     []LiveNode
	engines   []*client.Client // by node
	namespace paging.NamespaceID

	conversations        [conversationsInUse]conversation
	conversationsStarted int // conversations so far
}

// openChatLoad connects an engine for model m to each node.
func openChatLoad(ctx context.Context, m liveModel, nodes []LiveNode, token string) (*chatLoad, error) {
	ns := workload.NewNamespace("", liveBlockTokens, m.pageBytes)
	ns.Layout.Model = m.name

	l := &chatLoad{model: m, nodes: nodes}
	for _, node := range nodes {
		cfg := client.Config{
			Socket: node.Socket, Token: token, Engine: "demo", Device: m.device, DevicePool: m.device != "",
		}
		engine, err := workload.OpenClient(ctx, cfg)
		if err == nil {
			l.engines = append(l.engines, engine)
			l.namespace, err = engine.RegisterNamespace(ctx, ns)
		}
		if err != nil {
			l.close()
			return nil, err
		}
	}
	return l, nil
}

func (l *chatLoad) close() {
	for _, engine := range l.engines {
		_ = engine.Close() // the nodes are about to be killed
	}
}

// run plays turns, and now and then migrates a session, until ctx ends.
func (l *chatLoad) run(ctx context.Context, onError func(error)) {
	var migrations sync.WaitGroup // at most one runs, as its timeout is below migrationInterval
	defer migrations.Wait()

	var lastReport time.Time
	nextMigration := time.Now().Add(rand.N(migrationInterval))
	for {
		select {
		case <-ctx.Done():
			return
		case <-time.After(rand.N(2 * l.model.turnInterval)):
		}

		// Some conversations are much busier than others, so that every tier gets hits.
		c := &l.conversations[rand.N(1+rand.N(conversationsInUse))]
		err := l.playTurn(ctx, c)
		if err != nil {
			if ctx.Err() == nil && time.Since(lastReport) > errorReportInterval {
				lastReport = time.Now()
				onError(fmt.Errorf("a request for %s failed on %s: %w", l.model.name, l.nodes[c.node].Name, err))
			}
			c.session = "" // the session's node may be drained or dead, so start a new conversation
			continue
		}

		if time.Now().After(nextMigration) {
			nextMigration = time.Now().Add(migrationInterval)

			// The migration runs alongside later turns, which modify c, so it gets a copy.
			migrating := *c
			migrations.Go(func() {
				if err := l.migrate(ctx, migrating); err != nil && ctx.Err() == nil {
					onError(fmt.Errorf("migrate session %s: %w", migrating.session, err))
				}
			})
		}
	}
}

// playTurn extends a conversation, or replaces it with a new one, and serves its prompt.
func (l *chatLoad) playTurn(ctx context.Context, c *conversation) error {
	ctx, cancel := context.WithTimeout(ctx, turnTimeout)
	defer cancel()

	if c.session != "" && len(c.hashes) >= l.model.maxBlocks {
		if err := l.engines[c.node].CloseSession(ctx, "", c.session); err != nil {
			return err
		}
		c.session = ""
	}

	// Every conversation starts with the same system prompt, which gives them a shared prefix.
	if c.session == "" {
		l.conversationsStarted++
		*c = conversation{
			session: fmt.Sprintf("%s-%04d", l.model.sessionPrefix, l.conversationsStarted),
			node:    rand.N(len(l.nodes)),
		}
		for i := range l.model.promptBlocks {
			c.hashes = append(c.hashes, workload.TraceBlock(uint64(i)))
		}
	}

	session, err := l.openSession(ctx, c)
	if err != nil {
		return err
	}
	defer session.Close()

	// The turn's own blocks get random hashes, so no other conversation shares them.
	for range 1 + rand.N(l.model.turnBlocks) {
		c.hashes = append(c.hashes, workload.TraceBlock(rand.Uint64()))
	}
	if rand.Float64() < misroutedShare {
		// Ignore the error: if that node is dead, the conversations that it owns will report it.
		_ = l.servePrompt(ctx, l.engines[rand.N(len(l.engines))], c.hashes)
	}
	if err := l.servePrompt(ctx, l.engines[c.node], c.hashes); err != nil {
		return err
	}

	// If the session migrates meanwhile, the next turn appends these blocks again.
	if err = session.Append(0, c.hashes); err == nil {
		err = session.Wait(ctx)
	}
	if errors.Is(err, paging.ErrMoved) {
		return nil
	}
	return err
}

// openSession opens a conversation's session on its owner, following it if it has migrated.
func (l *chatLoad) openSession(ctx context.Context, c *conversation) (*client.Session, error) {
	options := client.SessionOptions{Name: c.session, Namespace: l.namespace, TTL: new(sessionTTL)}
	session, err := l.engines[c.node].OpenSession(ctx, options)
	if !errors.Is(err, paging.ErrMoved) {
		return session, err
	}

	info, err := l.engines[c.node].Session(ctx, "", c.session)
	if err != nil {
		return nil, err
	}
	c.node = max(0, slices.IndexFunc(l.nodes, func(n LiveNode) bool { return n.Name == info.Session.OwnerName }))
	return l.engines[c.node].OpenSession(ctx, options)
}

// servePrompt fetches a prompt's cached prefix and stores the rest.
func (l *chatLoad) servePrompt(ctx context.Context, engine *client.Client, hashes []paging.BlockHash) error {
	request := client.FetchRequest{Namespace: l.namespace, Hashes: hashes, Timeout: time.Second}
	if l.model.device != "" {
		request.TargetTier = client.TierHBM
	}
	lease, err := engine.Fetch(ctx, request)
	if err != nil {
		return err
	}
	defer lease.ReleaseAsync()

	// A ledger grows with every block, so each prompt gets its own.
	writer := workload.Engine{
		Client: engine, Namespace: l.namespace, Parts: 1, Ledger: workload.NewLedger(), Stats: &workload.Stats{},
	}
	return writer.Store(ctx, &workload.Chain{Hashes: hashes}, lease.UsableBlocks)
}

// migrate migrates a conversation's session to the next node.
func (l *chatLoad) migrate(ctx context.Context, c conversation) error {
	_, err := l.engines[c.node].MigrateSession(ctx, client.MigrateRequest{
		Session:           c.session,
		To:                l.nodes[(c.node+1)%len(l.nodes)].Name,
		MaxBytesPerSecond: int64(len(c.hashes)) * l.model.pageBytes / migrationSeconds,
		Timeout:           migrationInterval - time.Second,
	}, nil)
	return err
}
