package bench

import (
	"bufio"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"net"
	"os"
	"runtime"
	"runtime/metrics"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	dirstate "github.com/kvtier/kvtier/server/directory/state"

	"github.com/kvtier/kvtier/server/peer"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/bench/report"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/directory"
	"github.com/kvtier/kvtier/server/placement"
)

// ReplicaConfig describes one process of "bench directory".
type ReplicaConfig struct {
	Node        int    // 1, 2, 3
	Dir         string // of its log; kept over restarts
	Incarnation uint64
	Held        int64 // claims that it made in earlier incarnations
	MaxClaims   int64
}

// order is what the parent asks of a replica, one JSON object a line.
type order struct {
	Do        string         `json:"do"`
	Addresses map[int]string `json:"addresses,omitempty"` // peers: of all nodes
	Count     int64          `json:"count,omitempty"`     // claim, release: so many; pace: a second; await: of all nodes
	Node      int            `json:"node,omitempty"`      // see: whose claim
	Key       int64          `json:"key,omitempty"`       // put, see: which
	Held      []int64        `json:"held,omitempty"`      // lookup: claims of each node, from node 1
	Within    time.Duration  `json:"within,omitempty"`    // await: nanoseconds; 0: replicaPatience
}

// answer to an order.
type answer struct {
	Error     string             `json:"error,omitempty"`
	Address   string             `json:"address,omitempty"`
	From      int64              `json:"from,omitempty"` // Unix nanoseconds
	To        int64              `json:"to,omitempty"`
	Count     int64              `json:"count"` // claims here; lookup: blocks not found
	Leader    int                `json:"leader,omitempty"`
	Latency   []report.Quantiles `json:"latency,omitempty"` // lookup: one
	HeapBytes int64              `json:"heap_bytes,omitempty"`
	// memory: since the order before, in microseconds. Pauses: of the collector;
	// Stopping: of these, until all threads had stopped; Late: by how much the machine
	// let a thread sleep longer than it wanted.
	Pauses, Stopping, Late report.Quantiles
	// memory: the longest that a command waited and took to be applied since the order
	// before; pace: meanwhile.
	Apply time.Duration `json:"apply,omitempty"`
}

// How long a replica waits for what it was asked to wait for, and how often it
// looks.
const (
	replicaPatience = 30 * time.Second
	replicaLook     = 200 * time.Microsecond
	replicaPending  = 512 << 10 // claims that wait in the claimer
	lookupKeys      = 512
	lookupRounds    = 4000
)

// benchKey is the key of a node's i-th claim: all nodes can tell it.
func benchKey(node int, i int64) (k placement.BlockKey) {
	x := uint64(i)<<8 | uint64(node)
	mix := func() uint64 { // splitmix64
		x += 0x9e3779b97f4a7c15
		z := (x ^ x>>30) * 0xbf58476d1ce4e5b9
		z = (z ^ z>>27) * 0x94d049bb133111eb
		return z ^ z>>31
	}
	binary.LittleEndian.PutUint64(k[:], mix())
	binary.LittleEndian.PutUint64(k[8:], mix())
	return k
}

func benchNode(node int) placement.NodeID { return placement.NodeID{0: byte(node), 15: 0xbe} }

// replica is one process of "bench directory": the product's directory and
// claimer over the product's peer port.
type replica struct {
	kvtierv1.UnimplementedPeerServiceServer

	cfg     ReplicaConfig
	mux     *peer.Mux
	server  *peer.Server
	clients *peer.Clients
	dir     *directory.Directory
	claimer *directory.Claimer
	held    atomic.Int64
	// At the order "memory" before.
	pauses, stopping *metrics.Float64Histogram

	late atomic.Pointer[report.Latency]

	saving chan struct{} // closed at the order "saved"
	saved  chan answer   // receives when that is done

	mu        sync.Mutex
	addresses map[placement.NodeID]string
}

// RunReplica is the process: it does the orders on in until its end, and answers
// each on out.
func RunReplica(ctx context.Context, cfg ReplicaConfig, in io.Reader, out io.Writer) (err error) {
	r := &replica{cfg: cfg, addresses: map[placement.NodeID]string{}}
	r.held.Store(cfg.Held)
	r.mux, err = peer.OpenMux(peer.MuxConfig{ID: benchNode(cfg.Node), Cluster: "bench", Listen: "127.0.0.1:0", Resolve: r.resolve})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, r.close()) }()
	r.late.Store(new(report.Latency))
	ctx, cancel := context.WithCancel(ctx)
	var bystander sync.WaitGroup
	defer bystander.Wait()
	defer cancel()
	bystander.Go(func() { r.bystand(ctx) }) // owner: this call; exits within a nap of its end
	r.clients = peer.NewClients(r.mux, nil)
	r.server = peer.Serve(r.mux, r)
	enc := json.NewEncoder(out)
	if err := enc.Encode(answer{Address: r.mux.Addr().String()}); err != nil {
		return err
	}
	lines := bufio.NewScanner(in)
	for lines.Scan() {
		var o order
		if err := json.Unmarshal(lines.Bytes(), &o); err != nil {
			return fmt.Errorf("order: %w", err)
		}
		a, err := r.do(ctx, &o)
		if err != nil {
			a.Error = err.Error()
		}
		if err := enc.Encode(a); err != nil {
			return err
		}
	}
	return lines.Err()
}

func (r *replica) close() error {
	var errs []error
	if r.claimer != nil {
		r.claimer.Close()
	}
	if r.dir != nil {
		errs = append(errs, r.dir.Close())
	}
	r.clients.Close()
	r.server.Close()
	return errors.Join(append(errs, r.mux.Close())...)
}

func (r *replica) resolve(id placement.NodeID) (string, bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	a, ok := r.addresses[id]
	return a, ok
}

// Accept implements directory.Peers.
func (r *replica) Accept(ctx context.Context) (net.Conn, error) { return r.mux.Accept(ctx) }

// Dial implements directory.Peers.
func (r *replica) Dial(ctx context.Context, id placement.NodeID) (net.Conn, error) {
	return r.mux.Dial(ctx, id)
}

// Forward implements directory.Peers.
func (r *replica) Forward(ctx context.Context, leader placement.NodeID, command []byte) (dirstate.Result, error) {
	resp, err := r.clients.For(leader).Propose(ctx, &kvtierv1.ProposeRequest{Command: command})
	if err != nil {
		return dirstate.Invalid, err
	}
	return dirstate.Result(resp.GetResult()), nil
}

// Propose implements the PeerService.
func (r *replica) Propose(ctx context.Context, req *kvtierv1.ProposeRequest) (*kvtierv1.ProposeResponse, error) {
	if r.dir == nil {
		return nil, paging.ErrUnavailable
	}
	res, err := r.dir.ProposeHere(ctx, req.GetCommand())
	return &kvtierv1.ProposeResponse{Result: uint32(res)}, err
}

// Members implements directory.Peers: all nodes, whether they live or not, so that
// those that live need not choose other voters while one is restarted.
func (r *replica) Members() []placement.Member {
	r.mu.Lock()
	defer r.mu.Unlock()
	var out []placement.Member
	for id := range r.addresses {
		out = append(out, placement.Member{ID: id, Seen: true})
	}
	slices.SortFunc(out, func(a, b placement.Member) int { return int(a.ID[0]) - int(b.ID[0]) })
	return out
}

// Held implements directory.Inventory.
func (r *replica) Held(buckets *dirstate.Buckets, f func(placement.BlockKey, paging.PartSet)) {
	for i := range r.held.Load() {
		k := benchKey(r.cfg.Node, i)
		if b, _ := dirstate.ClaimDigest(k, 1); buckets[b] {
			f(k, 1)
		}
	}
}

func (r *replica) do(ctx context.Context, o *order) (a answer, err error) {
	switch o.Do {
	case "peers":
		r.mu.Lock()
		defer r.mu.Unlock()
		for node, address := range o.Addresses {
			r.addresses[benchNode(node)] = address
		}
	case "open":
		err = r.open()
	case "ready":
		err = r.until(ctx, "first comparison with the directory", func() bool { return r.claimer.Metrics().Compares > 0 })
	case "claim":
		a, err = r.change(ctx, o.Count)
	case "release":
		a, err = r.change(ctx, -o.Count)
	case "pace":
		a, err = r.pace(ctx, o.Count)
	case "await":
		a, err = r.await(ctx, o.Count, o.Within)
	case "put":
		a, err = r.put(ctx)
	case "see":
		a, err = r.see(ctx, o.Node, o.Key)
	case "lookup":
		a, err = r.lookup(o.Held)
	case "settle":
		err = r.settle(ctx)
	case "memory":
		a = r.memory()
	case "save":
		r.save()
	case "saved":
		close(r.saving)
		a = <-r.saved
	case "leader":
		leader, ok := r.dir.Leader()
		if ok {
			a.Leader = int(leader[0])
		}
		a.Count = int64(r.dir.Status().Voters)
	default:
		err = fmt.Errorf("order %q: %w", o.Do, paging.ErrInvalid)
	}
	return a, err
}

func (r *replica) open() (err error) {
	cfg := directory.Config{ID: benchNode(r.cfg.Node), Dir: r.cfg.Dir, Peers: r, Bootstrap: r.cfg.Node == 1, MaxClaims: r.cfg.MaxClaims}
	if r.dir, err = directory.Open(cfg); err != nil {
		return err
	}
	id := benchNode(r.cfg.Node)
	r.claimer, err = directory.NewClaimer(directory.ClaimerConfig{
		Directory: r.dir, Inventory: r,
		Self: &kvtierv1.JoinNode{Node: id[:], Incarnation: r.cfg.Incarnation, Name: fmt.Sprint(r.cfg.Node), PeerAddress: r.mux.Addr().String()},
	})
	return err
}

// change claims n more blocks, or releases the last -n. It returns when all are
// on their way: await tells when they are applied.
func (r *replica) change(ctx context.Context, n int64) (a answer, err error) {
	from, parts := r.held.Load(), paging.PartSet(1)
	if n < 0 {
		n, parts = -n, 0
		from -= n
		r.held.Store(from)
	}
	a.From = time.Now().UnixNano()
	for i := from; i < from+n && err == nil; i++ {
		if parts != 0 {
			r.held.Store(i + 1)
		}
		r.claimer.Set(benchKey(r.cfg.Node, i), parts)
		if i%4096 == 0 {
			err = r.until(ctx, "room for claims", func() bool { return r.claimer.Metrics().Pending < replicaPending })
		}
	}
	a.Count = r.held.Load()
	return a, err
}

// How long "pace" claims, how often, and after how many steps it releases what it claimed.
const (
	paceFor  = 1500 * time.Millisecond
	paceStep = 5 * time.Millisecond
	paceLag  = 20
)

// pace claims and releases at a steady rate of changes a second, and leaves all as it was.
func (r *replica) pace(ctx context.Context, rate int64) (a answer, err error) {
	const steps = int64(paceFor / paceStep)
	each := max(1, rate*int64(paceStep)/int64(2*time.Second))
	set := func(step int64, parts paging.PartSet) {
		for i := range each {
			r.claimer.Set(benchKey(r.cfg.Node, r.held.Load()+step*each+i), parts)
		}
	}
	r.dir.LongestApply()
	tick := time.NewTicker(paceStep)
	defer tick.Stop()
	for step := range steps + paceLag {
		if step < steps {
			set(step, 1)
		}
		if step >= paceLag {
			set(step-paceLag, 0)
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return a, ctx.Err()
		}
	}
	a.Apply = r.dir.LongestApply()
	return a, nil
}

// until waits for a condition.
func (r *replica) until(ctx context.Context, what string, ok func() bool) error {
	return r.within(ctx, 0, what, ok)
}

func (*replica) within(ctx context.Context, patience time.Duration, what string, ok func() bool) error {
	if ok() {
		return nil
	}
	if patience == 0 {
		patience = replicaPatience
	}
	tick := time.NewTicker(replicaLook)
	defer tick.Stop()
	for deadline := time.Now().Add(patience); !ok(); {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-tick.C:
			if time.Now().After(deadline) {
				return fmt.Errorf("no %s within %v: %w", what, patience, paging.ErrUnavailable)
			}
		}
	}
	return nil
}

func (r *replica) claims() (n int64) {
	r.dir.Read(func(s *dirstate.State) { n = s.Claims() })
	return n
}

// await waits until exactly so many claims are applied here.
func (r *replica) await(ctx context.Context, n int64, within time.Duration) (answer, error) {
	err := r.within(ctx, within, fmt.Sprintf("%d claims", n), func() bool { return r.claims() == n })
	return answer{To: time.Now().UnixNano(), Count: r.claims()}, err
}

// put claims one more block and waits until it is committed.
func (r *replica) put(ctx context.Context) (a answer, err error) {
	i := r.held.Add(1) - 1
	before := r.claimer.Metrics().Changes
	a.From = time.Now().UnixNano()
	r.claimer.Set(benchKey(r.cfg.Node, i), 1)
	err = r.until(ctx, "commit of a claim", func() bool { return r.claimer.Metrics().Changes > before })
	a.To, a.Count = time.Now().UnixNano(), i
	return a, err
}

// see waits until a claim of another node is in the replica here.
func (r *replica) see(ctx context.Context, node int, key int64) (answer, error) {
	k := []placement.BlockKey{benchKey(node, key)}
	var counts []int
	var holders []dirstate.Holder
	err := r.until(ctx, "sight of a claim", func() bool {
		counts, holders = r.dir.Locate(k, counts[:0], holders[:0])
		return len(holders) > 0
	})
	return answer{To: time.Now().UnixNano()}, err
}

// lookup asks for random present blocks, again and again.
func (r *replica) lookup(held []int64) (answer, error) {
	var total int64
	for _, n := range held {
		total += n
	}
	if total == 0 {
		return answer{}, fmt.Errorf("lookup of nothing: %w", paging.ErrInvalid)
	}
	random := rand.New(rand.NewPCG(1, uint64(r.cfg.Node)))
	keys := make([]placement.BlockKey, lookupKeys)
	var counts []int
	var holders []dirstate.Holder
	var took report.Latency
	missing := int64(0)
	for range lookupRounds {
		for i := range keys {
			at, node := random.Int64N(total), 1
			for at >= held[node-1] {
				at -= held[node-1]
				node++
			}
			keys[i] = benchKey(node, at)
		}
		start := time.Now()
		counts, holders = r.dir.Locate(keys, counts[:0], holders[:0])
		took.Add(time.Since(start))
		for _, n := range counts {
			if n == 0 {
				missing++
			}
		}
	}
	return answer{Latency: []report.Quantiles{took.Quantiles()}, Count: missing}, nil
}

// settle pushes large entries out of the cache of the log, so that the memory
// that is left is that of the state.
func (r *replica) settle(ctx context.Context) error {
	const entries, callers = 600, 30
	errs := make(chan error, callers)
	for range callers { // owner: this call; bound: callers
		go func() {
			var err error
			for range entries / callers {
				c := &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_Tick{Tick: &kvtierv1.Tick{}}}
				if _, e := r.dir.Propose(ctx, c); e != nil {
					err = e
				}
			}
			errs <- err
		}()
	}
	var all []error
	for range callers {
		all = append(all, <-errs)
	}
	return errors.Join(all...)
}

// save writes snapshots of the directory, one after another, until the order "saved".
func (r *replica) save() {
	r.saving, r.saved = make(chan struct{}), make(chan answer, 1)
	go func() { // owner: the replica; exits with the snapshot that is written when "saved" comes
		var a answer
		for over := false; !over && a.Error == ""; {
			if err := r.saveOne(); err != nil {
				a.Error = err.Error()
			}
			a.Count++
			select {
			case <-r.saving:
				over = true
			default:
			}
		}
		r.saved <- a
	}()
}

func (r *replica) saveOne() (err error) {
	f, err := os.Create(r.cfg.Dir + ".saved")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.Close(), os.Remove(f.Name())) }()
	return r.dir.SaveSnapshot(f)
}

// memory is the heap, and the pauses since it was asked before.
func (r *replica) memory() (a answer) {
	a.Pauses = since("/sched/pauses/total/gc:seconds", &r.pauses)
	a.Stopping = since("/sched/pauses/stopping/gc:seconds", &r.stopping)
	a.Late = r.late.Swap(new(report.Latency)).Quantiles()
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	a.HeapBytes = int64(m.HeapAlloc)
	if r.dir != nil {
		a.Count, a.Apply = r.claims(), r.dir.LongestApply()
	}
	return a
}

// since is what a histogram of the runtime has counted since before, in microseconds:
// the upper ends of its buckets.
func since(name string, before **metrics.Float64Histogram) report.Quantiles {
	sample := []metrics.Sample{{Name: name}}
	if metrics.Read(sample); sample[0].Value.Kind() != metrics.KindFloat64Histogram {
		return report.Quantiles{}
	}
	now := sample[0].Value.Float64Histogram()
	counts := slices.Clone(now.Counts)
	var total uint64
	for i := range counts {
		if *before != nil {
			counts[i] -= (*before).Counts[i]
		}
		total += counts[i]
	}
	*before = now
	at := func(q float64) (us float64) {
		need, seen := uint64(math.Ceil(q*float64(total))), uint64(0)
		for i, n := range counts {
			if seen += n; n > 0 && seen >= need {
				if us = now.Buckets[i+1]; math.IsInf(us, 1) {
					us = now.Buckets[i]
				}
				break
			}
		}
		return us * 1e6
	}
	return report.Quantiles{P50: at(.5), P95: at(.95), P99: at(.99), Max: at(1)}
}

// nap is how long the bystander sleeps.
const nap = 5 * time.Millisecond

// bystand notes how late a thread goes on that only sleeps: what the machine, which has
// other threads to run, adds to every pause of this process.
func (r *replica) bystand(ctx context.Context) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	for ctx.Err() == nil {
		began := time.Now()
		left := unix.NsecToTimespec(int64(nap))
		if err := unix.Nanosleep(&left, nil); err == nil { // else a signal woke it
			r.late.Load().Add(time.Since(began) - nap)
		}
	}
}
