// Command engine is a toy inference engine that shows how to use the Go client. It stores a
// conversation's KV cache, prefetches it into the node's device pool, attends to it in place, and
// keeps decoding while the conversation migrates to another node.
//
// docs/guides/write-a-client.md explains each step, and starts the two nodes that it needs.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"math"
	"math/rand/v2"
	"os"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/host/attn"
	"github.com/kvtier/kvtier/paging"
)

// The model has one layer. A page holds the keys and values of one block, as 32-bit floats.
const (
	blockTokens = 16
	heads       = 2
	headDim     = 64
	pageBytes   = 2 * blockTokens * heads * headDim * 4

	promptBlocks = 8
	replyBlocks  = 4
)

// timeout is generous, so that the example also works on a busy machine. A real engine keeps the
// client's default timeouts, and treats a slow node as a cache miss.
const timeout = time.Minute

var layout = paging.Layout{
	Model: "example/toy", KVDType: "f32", Attention: "gqa", Layers: 1, KVHeads: heads, HeadDim: headDim,
	EngineLayout: "toy/NHD", TP: 1, PP: 1, CP: 1,
	HashAlgorithm: paging.HashVLLMSHA256, BlockTokens: blockTokens,
	Parts: []paging.Part{{Name: "kv", PageBytes: pageBytes, BlocksPerPage: 1}},
}

func main() {
	socket := flag.String("socket", "", "path of the local node's socket")
	target := flag.String("to", "", "name of the node to which the conversation migrates")
	flag.Parse()

	if err := run(context.Background(), os.Stdout, *socket, *target); err != nil {
		log.Fatal(err)
	}
}

// engine serves one conversation.
type engine struct {
	out       io.Writer
	node      *client.Client // the node on this machine
	namespace paging.NamespaceID
	hashes    []paging.BlockHash // one for each block of the prompt and the reply
	kvCache   []byte             // the engine's own copy of their pages
}

func run(ctx context.Context, out io.Writer, socket, target string) error {
	ctx, cancel := context.WithTimeout(ctx, 2*timeout)
	defer cancel()

	node, namespace, err := connect(ctx, client.Config{Socket: socket, DevicePool: true})
	if err != nil {
		return err
	}
	defer node.Close() //nolint:errcheck // nothing to flush

	// Random tokens make each run a new conversation, and random numbers stand in for the model.
	tokens := make([]uint32, (promptBlocks+replyBlocks)*blockTokens)
	for i := range tokens {
		tokens[i] = rand.Uint32N(50_000)
	}
	hashes, err := paging.HashTokens(&layout, tokens, "")
	if err != nil {
		return err
	}
	e := &engine{out: out, node: node, namespace: namespace, hashes: hashes}
	e.kvCache = randomFloats(len(hashes) * pageBytes)

	if err := e.store(ctx, 0, promptBlocks); err != nil {
		return err
	}
	if err := e.prefetch(ctx, hashes[:promptBlocks]); err != nil {
		return err
	}
	if err := e.attend(ctx, hashes[:promptBlocks]); err != nil {
		return err
	}
	return e.decodeDuringMigration(ctx, target)
}

// connect opens a client and registers the model's namespace. The caller must close the client.
func connect(ctx context.Context, cfg client.Config) (*client.Client, paging.NamespaceID, error) {
	cfg.Engine = "toy"
	cfg.DialTimeout, cfg.StallTimeout, cfg.CallTimeout = timeout, timeout, timeout

	node, err := client.Open(ctx, cfg)
	if err != nil {
		return nil, paging.NamespaceID{}, err
	}
	namespace, err := node.RegisterNamespace(ctx, paging.Namespace{Layout: layout})
	if err != nil {
		return nil, paging.NamespaceID{}, errors.Join(err, node.Close())
	}
	return node, namespace, nil
}

// store writes the conversation's blocks from first up to end.
func (e *engine) store(ctx context.Context, first, end int) error {
	request := client.ReserveRequest{Namespace: e.namespace, Hashes: e.hashes[first:end], FirstBlock: first}
	if first > 0 {
		request.Parent = e.hashes[first-1]
	}
	outcomes, err := e.node.WriteBlocks(ctx, request, client.CommitOptions{}, func(row, _ int, page []byte) error {
		copy(page, e.kvCache[(first+row)*pageBytes:])
		return nil
	})
	if err != nil {
		return err
	}

	// A full cache is not an error of the call, so each block has its own outcome.
	stored := 0
	for _, outcome := range outcomes {
		if outcome.Stored() {
			stored++
		}
	}
	fmt.Fprintf(e.out, "stored %d of %d blocks\n", stored, len(outcomes))
	return nil
}

// prefetch moves blocks into the device pool. A real engine calls Prefetch when a request enters
// its queue, and serves other requests while the pages load.
func (e *engine) prefetch(ctx context.Context, hashes []paging.BlockHash) error {
	request := client.PrefetchRequest{Namespace: e.namespace, Hashes: hashes, Tier: client.TierHBM}
	ticket, err := e.node.Prefetch(ctx, request)
	if err != nil {
		return err
	}
	reason, err := ticket.Wait(ctx)
	if err != nil {
		return err
	}

	if reason != client.ReasonNone {
		return fmt.Errorf("the prefetch ended early: %v", reason)
	}
	fmt.Fprintf(e.out, "prefetched %d blocks into the device pool\n", ticket.AdmittedBlocks)
	return nil
}

// attend computes one decode step's attention over pages that stay in the device pool.
func (e *engine) attend(ctx context.Context, hashes []paging.BlockHash) error {
	pool, err := e.node.Pool()
	if err != nil {
		return err
	}
	if pool.Memory == nil {
		return errors.New("this example attends on the CPU, so start the node with --device host:0")
	}

	request := client.FetchRequest{Namespace: e.namespace, Hashes: hashes, TargetTier: client.TierHBM, Timeout: timeout}
	lease, err := e.node.Fetch(ctx, request)
	if err != nil {
		return err
	}
	defer lease.ReleaseAsync() // has no effect after Release

	// The block table gives each page's position in the pool, in units of 4 KiB.
	var table []int32
	for row := range lease.UsableBlocks {
		slot, ok := lease.Slot(row, 0)
		if !ok {
			return lease.Err()
		}
		table = append(table, int32(pool.Offset(slot)/pool.UnitBytes))
	}

	kernel := attention(table, pool.UnitBytes, len(pool.Memory))
	if err := kernel.Validate(); err != nil {
		return err
	}
	query, output := randomFloats(int(kernel.QBytes())), make([]byte, kernel.OutBytes())
	attn.Decode(kernel, 1, query, pool.Memory, output)

	// The output is valid only if the node has not reused any page while the kernel read it.
	if err := lease.Release(ctx); err != nil {
		return err
	}
	return e.checkOutput(query, output, len(table))
}

// checkOutput compares a kernel's output with attention over the first blocks of the engine's own copy.
func (e *engine) checkOutput(query, output []byte, blocks int) error {
	table := make([]int32, blocks)
	for i := range table {
		table[i] = int32(i)
	}
	want := attention(table, pageBytes, len(e.kvCache)).Reference(query, e.kvCache)

	if difference := gpu.RelativeError(output, want); difference > 1e-4 || math.IsNaN(difference) {
		return fmt.Errorf("attention over the pool has a relative error of %g", difference)
	}
	fmt.Fprintf(e.out, "attended to %d tokens in place, with the same result as on the engine's own copy\n",
		blocks*blockTokens)
	return nil
}

// attention describes a kernel launch for one sequence. Its table counts units of unitBytes from the
// start of a memory range that has memoryBytes.
func attention(table []int32, unitBytes int64, memoryBytes int) *gpu.Attention {
	pages := gpu.NHD(gpu.FP32, blockTokens, heads, headDim)
	pages.PageBytes, pages.PageStride = pageBytes, unitBytes
	return &gpu.Attention{
		Layout: pages, QHeads: heads, QType: gpu.FP32,
		Pages: (memoryBytes-pageBytes)/int(unitBytes) + 1,
		Table: table, MaxPages: len(table), SeqLens: []int32{int32(len(table) * blockTokens)},
	}
}

// decodeDuringMigration records the conversation in a session, which moves to the target node while
// the engine is still writing the reply.
func (e *engine) decodeDuringMigration(ctx context.Context, target string) error {
	name := "chat-" + e.hashes[0].Short()
	options := client.SessionOptions{Name: name, Namespace: e.namespace, TTL: new(time.Hour)}
	session, err := e.node.OpenSession(ctx, options)
	if err != nil {
		return err
	}
	defer session.Close()
	if err := appendAndWait(ctx, session, 0, e.hashes[:promptBlocks]); err != nil {
		return err
	}

	// In production, an operator, a drain or a rebalance starts the migration.
	progress, err := e.node.MigrateSession(ctx, client.MigrateRequest{Session: name, To: target}, nil)
	if err != nil {
		return err
	}
	if progress.GetState() != "done" {
		return fmt.Errorf("the migration failed: %s", progress.GetReason())
	}
	fmt.Fprintf(e.out, "migrated the session to node %s\n", target)

	// The engine still writes to its own node. It learns of the migration from its next append.
	if err := e.store(ctx, promptBlocks, len(e.hashes)); err != nil {
		return err
	}
	err = appendAndWait(ctx, session, promptBlocks, e.hashes[promptBlocks:])
	if errors.Is(err, paging.ErrMoved) {
		return e.follow(ctx, session, options)
	}
	return err
}

// follow appends the rest of the conversation at the new owner of a session that has moved.
func (e *engine) follow(ctx context.Context, moved *client.Session, options client.SessionOptions) error {
	current, err := e.node.Session(ctx, "", options.Name)
	if err != nil {
		return err
	}
	owner, _, err := connect(ctx, client.Config{Address: current.GetSession().GetOwnerAddress()})
	if err != nil {
		return err
	}
	defer owner.Close() //nolint:errcheck // nothing to flush

	// The new pages are on this engine's node. Name it as the source, so that the owner copies them.
	options.Source = moved.Info().GetOwner()
	session, err := owner.OpenSession(ctx, options)
	if err != nil {
		return err
	}
	defer session.Close()

	first, _ := moved.Pending()
	if err := appendAndWait(ctx, session, first, e.hashes[first:]); err != nil {
		return err
	}
	return e.awaitPages(ctx, options.Name)
}

// awaitPages waits until a session's owner has all of its pages. A real engine need not wait for that.
func (e *engine) awaitPages(ctx context.Context, name string) error {
	for {
		current, err := e.node.Session(ctx, "", name)
		if err != nil {
			return fmt.Errorf("wait for the owner to copy the pages: %w", err)
		}

		// The usage is empty if the owner has not responded in time.
		info := current.GetSession()
		if len(info.GetOwnerUsage()) > 0 && info.GetAbsentBlocks() == 0 {
			fmt.Fprintf(e.out, "node %s owns the session, and has all %d of its blocks\n",
				info.GetOwnerName(), info.GetBlocks())
			return nil
		}
		time.Sleep(100 * time.Millisecond)
	}
}

// appendAndWait appends blocks to a session, and waits until the cluster has recorded them. A real
// engine does not wait: it calls Append, which never blocks, and checks its error.
func appendAndWait(ctx context.Context, session *client.Session, first uint64, hashes []paging.BlockHash) error {
	if err := session.Append(first, hashes); err != nil {
		return err
	}
	return session.Wait(ctx)
}

// randomFloats returns size bytes of random 32-bit floats between -1 and 1.
func randomFloats(size int) []byte {
	data := make([]byte, size)
	for i := 0; i < size; i += 4 {
		gpu.FP32.Store(data[i:], 2*rand.Float32()-1)
	}
	return data
}
