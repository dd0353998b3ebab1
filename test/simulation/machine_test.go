//go:build simulation

package simulation

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/server"
	"github.com/kvtier/kvtier/server/api/metrics"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/objectstore/bucket"
	"github.com/kvtier/kvtier/server/servertest"
)

const (
	// rootDir names the working directory alike in every run. A path is a key of maps, and so affects their order.
	rootDir = "/proc/self/cwd"

	operatorToken = "operator-token-0123456789"
	maxStall      = 400 * time.Millisecond
)

// machine is a server with its disks. It outlives its processes.
type machine struct {
	w            *world
	index        int
	name         string
	ram, disk    units.Size
	removalDelay time.Duration // if the cluster is ephemeral
	dirs         int           // counts its data directories; a kill or a wipe makes a new one
	process      *process      // the latest one that has started, or nil

	isDirectoryOnly bool // it has no engines, and ignores ram and disk
	isRetired       bool // it is gone for good
	hasOperator     bool // an operator works on it, and the others leave it alone
	isDrained       bool // a drain has succeeded, and nobody has tried to undrain it since

	lastSeenDown time.Time // when a leader last had it marked as down

	diskError error         // what the reads and writes of pages return
	diskHangs int           // the number of faults that block them
	logHangs  int           // the number of faults that block the syncs of Raft's log
	logError  error         // what those syncs return
	logDelay  time.Duration // how much longer they may take
	clockSkew time.Duration
}

type phase int

const (
	phaseStarting phase = iota
	phaseServing
	phaseStopping
	phaseExited // after a kill, its goroutines may still run, but can reach nothing
)

// process is one run of the real server.
type process struct {
	*machine
	phase   phase
	dir     string
	sockets *sockets
	signal  context.CancelFunc // as SIGTERM
	done    chan struct{}      // closed when Serve has returned

	incarnation  ids.Incarnation // counts the starts since the machine was wiped
	isWiped      bool            // its identity is gone with its disks
	mayBeRemoved bool            // it has stopped cleanly, with remove-after-stop

	admin   *admin.Client
	engines map[*namespace]*client.Client

	// inside lets checks look at the node without using or moving a block.
	inside *metrics.Monitor
	// lastVoters is its Raft configuration as of the last call of voters while it ran.
	lastVoters []ids.NodeID
}

func (w *world) addMachine() *machine {
	m := &machine{w: w, index: len(w.fleet), ram: pick[units.Size](4, 4, 8) << 20}
	m.name = fmt.Sprint("n", m.index+1)
	m.removalDelay = pick(3*time.Second, 12*time.Second) // before or after it is marked down
	if rand.N(100) < w.diskPercent {
		m.disk = 16 << 20
	}
	w.fleet = append(w.fleet, m)
	w.logf("machine %s: ram %v, disk %v", m, m.ram, m.disk)
	return m
}

func (m *machine) String() string { return m.name }

func (m *machine) hasDisk() bool { return m.disk > 0 && !m.isDirectoryOnly }

func (m *machine) dataDir() string { return fmt.Sprintf("%s/%s.%d", rootDir, m.name, m.dirs) }

// config leaves all timeouts at their defaults. Only the sizes are small.
func (m *machine) config() config.Config {
	var join []string
	for _, other := range m.w.members() {
		join = append(join, address(other.index, peerPort).String())
	}

	cfg := config.Config{
		Name:           m.name,
		Dir:            m.dataDir(),
		Socket:         m.dataDir() + ".run/kvtier.sock",
		Listen:         address(m.index, clientPort).String(),
		PeerListen:     address(m.index, peerPort).String(),
		GossipListen:   address(m.index, gossipPort).String(),
		HTTPListen:     config.Off,
		Join:           strings.Join(join, ","),
		RAMBytes:       m.ram,
		NVMeBytes:      m.disk,
		Origins:        map[string]string{"nvme": "flag"}, // or 0 would select the default size
		SpillBandwidth: config.DefaultSpillBandwidth,
		Tenants: []config.Tenant{
			{Name: mainTenant, RAMBytes: m.ram / 4, NVMeBytes: min(m.disk, m.ram/2)},
			{Name: agedTenant, RAMBytes: m.ram / 8, NVMeBytes: min(m.disk, m.ram/4), MaxAge: maxAge},
			{Name: ramOnlyTenant, RAMBytes: m.ram / 8, RAMOnly: true},
		},
		InsecureListeners: []string{"peer", "gossip"},
	}
	for i, tenant := range cfg.Tenants {
		cfg.Tenants[i].Tokens = []config.Token{{Secret: engineToken(tenant.Name), Role: "engine"}}
	}
	cfg.Tenants[0].Tokens = append(cfg.Tenants[0].Tokens, config.Token{Secret: operatorToken, Role: "operator"})
	cfg.DirectoryOnly, cfg.NeverVote = m.isDirectoryOnly, m.w.hasVoters && !m.isDirectoryOnly
	if m.w.isEphemeral && !m.isDirectoryOnly {
		cfg.RemoveAfterStop = m.removalDelay
	}
	if m.w.hasBucket {
		cfg.ObjectStore, cfg.ObjectStoreBytes = "s3://simulation/cache", 16<<20
	}
	return cfg
}

func engineToken(tenant string) string { return "engine-token-of-" + tenant }

// start runs a server as "kvtier serve" does, and returns once it serves.
func (m *machine) start() {
	w := m.w
	w.logf("start %s", m)
	p := &process{
		machine: m,
		dir:     m.dataDir(),
		sockets: &sockets{network: w.network, machine: m.index},
		done:    make(chan struct{}),
		engines: map[*namespace]*client.Client{},
	}

	p.incarnation = 1
	if previous := m.process; previous != nil && !previous.isWiped {
		p.incarnation = previous.incarnation + 1
	}

	drivers := servertest.Drivers()
	drivers.Network, drivers.Gossip = p.sockets, p.sockets.openGossip
	drivers.Bucket = func(string) (bucket.Bucket, error) { return bucketClient{w.bucket, p.sockets}, nil }
	drivers.Clock = func() time.Time { return time.Now().Add(m.clockSkew) }
	logger := slog.New(slog.NewTextHandler(logWriter{p}, nil))
	node, err := server.Open(w.ctx, m.config(), server.Options{Drivers: drivers, Logger: logger})
	if err != nil {
		w.fail("start", "%s: %v", m, err)
	}

	// Reading the private field spares the product an accessor that only this test would call.
	field := reflect.ValueOf(node).Elem().FieldByName("monitor")
	p.inside = reflect.NewAt(field.Type().Elem(), field.UnsafePointer()).Interface().(*metrics.Monitor)
	w.machineOf[p.inside.NodeID] = m
	p.admin = must(admin.Open(p.clientConfig(operatorToken)))

	var ctx context.Context
	ctx, p.signal = context.WithCancel(w.ctx)
	go func() {
		defer close(p.done)
		err := node.Serve(ctx)
		w.checkExit(p, err)
	}()
	p.phase, m.process = phaseServing, p
}

func (p *process) isServing() bool { return p != nil && p.phase == phaseServing }

// clientConfig is for a client on the same machine, which no fault of the network cuts off.
func (p *process) clientConfig(token string) client.Config {
	return client.Config{
		Address: address(p.index, clientPort).String(), Token: token,
		CallTimeout: 30 * time.Second, StallTimeout: 10 * time.Second,
		Dial: func(ctx context.Context, _, address string) (net.Conn, error) { return p.sockets.Dial(ctx, address) },
	}
}

// engine returns the client of the engine that serves ns on this machine.
func (p *process) engine(ns *namespace) (*client.Client, error) {
	if c := p.engines[ns]; c != nil {
		return c, nil
	}
	c, err := client.Open(p.w.ctx, p.clientConfig(engineToken(ns.Tenant)))
	if err != nil {
		return nil, err
	}
	go func() {
		<-p.done
		c.Close()
	}()
	if _, err := c.RegisterNamespace(p.w.ctx, *ns.Namespace); err != nil {
		c.Close()
		return nil, err
	}
	p.engines[ns] = c
	return c, nil
}

// voters returns the voters in the node's Raft configuration, if it has one.
func (p *process) voters() []ids.NodeID {
	if node := p.inside.Cluster.Node(); node != nil && p.phase != phaseExited {
		p.lastVoters = node.Directory().Status().VoterIDs
	}
	return p.lastVoters
}

// terminate shuts the server down and waits for its exit.
func (p *process) terminate() {
	p.phase, p.mayBeRemoved = phaseStopping, p.config().RemoveAfterStop > 0
	if p.mayBeRemoved {
		p.isDrained = false // a removal ends the cordon
	}
	p.signal()
	<-p.done
	p.exit()
}

// kill ends the process at once. Goroutines cannot be killed, so the machine continues with a copy of the files as
// they are now. Like SIGKILL, and unlike a power loss, that keeps unsynced writes.
func (p *process) kill() {
	p.dirs++
	copyTree(p.dir, p.dataDir())
	p.w.synced.recordTree(p.dataDir())
	p.abandon()
}

// wipe kills the process, and leaves its machine with empty disks.
func (p *process) wipe() {
	p.dirs++
	p.isWiped = true
	p.abandon()
}

func (p *process) abandon() {
	p.exit()
	p.signal()
	go func() {
		<-p.done
		os.RemoveAll(p.dir)
	}()
}

func (p *process) exit() {
	p.voters()
	p.phase = phaseExited
	p.sockets.closeAll()
	go p.admin.Close()
}

// logWriter receives a server's log.
type logWriter struct{ *process }

func (l logWriter) Write(line []byte) (int, error) {
	if l.phase == phaseExited {
		return len(line), nil
	}
	_, message, _ := bytes.Cut(bytes.TrimSpace(line), []byte("level="))
	l.w.logf("    %s %s", l.name, message)
	l.w.checkRaftRestart(l.process, string(message))

	// Servers log where their state changes, so a stall here opens the races that an overloaded machine would.
	if l.w.isSlow && oneIn(4) {
		pause(maxStall)
	}
	return len(line), nil
}

func copyTree(from, to string) {
	mustSucceed(filepath.WalkDir(from, func(path string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		target := to + strings.TrimPrefix(path, from)
		if entry.IsDir() {
			return os.Mkdir(target, 0o700)
		}
		return copySparseFile(path, target)
	}))
}

// copySparseFile skips holes, which make up most of a preallocated log.
func copySparseFile(from, to string) error {
	source := must(os.Open(from))
	defer source.Close()
	target := must(os.OpenFile(to, os.O_CREATE|os.O_WRONLY, 0o600))
	defer target.Close()

	for end := int64(0); ; {
		start, err := source.Seek(end, unix.SEEK_DATA)
		if err != nil { // no data follows
			return target.Truncate(must(source.Stat()).Size())
		}
		end = must(source.Seek(start, unix.SEEK_HOLE))
		must(io.Copy(io.NewOffsetWriter(target, start), io.NewSectionReader(source, start, end-start)))
	}
}
