package rdma

import (
	"cmp"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"sync"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/internal/units"
)

// regionAlignment is the largest page size. A region's address must have the same offset in a page as
// the memory has.
const regionAlignment = 1 << 30

// Host is the Network of this machine. Its devices stay open until the process exits.
type Host struct {
	// Immutable.
	root     fs.FS
	log      *slog.Logger
	devices  []*device
	ports    map[netip.Addr]*port
	problems []string // found by Open

	mu          sync.RWMutex
	extents     []*extent // sorted by start
	nextAddress uint64    // of the next region; only grows
}

// device is an open RDMA device.
type device struct {
	name    string
	index   int     // in Host.devices
	context uintptr // struct ibv_context
	domain  uintptr // struct ibv_pd
	limits  ibvDeviceAttr
}

// extent is memory of the RAM tier, or the buffers of loads. It is immutable.
type extent struct {
	start, size uintptr
	numaNode    int
	address     uint64    // of start, in regions
	regions     []uintptr // a struct ibv_mr for each device; 0 if it failed
	err         error     // the latest such failure
}

// port implements Port.
type port struct {
	host   *Host
	device *device
	info   PortInfo
}

// Open opens the devices that serve the given addresses, or all if there are none. root is the root of
// the file system. What it cannot use is left to TCP, and reported by Problems.
func Open(root fs.FS, addresses []netip.Addr, log *slog.Logger) *Host {
	h := &Host{root: root, log: log, ports: map[netip.Addr]*port{}, nextAddress: regionAlignment}
	addProblem := func(format string, args ...any) {
		h.problems = append(h.problems, fmt.Sprintf(format, args...))
		log.Warn("rdma: " + h.problems[len(h.problems)-1])
	}
	if err := Load(); err != nil {
		addProblem("all pages use TCP: %v", err)
		return h
	}

	found := FindPorts(root, addresses)
	if len(found) == 0 {
		addProblem("all pages use TCP: no device serves this node's addresses; run kvtier doctor")
	}
	for _, address := range addresses {
		if len(found) > 0 && !slices.ContainsFunc(found, func(p PortInfo) bool { return p.Address == address }) {
			addProblem("pages use TCP on %s: no device serves that address", address)
		}
	}

	for _, info := range found {
		d, err := h.openDevice(info.Device)
		if err != nil {
			addProblem("pages use TCP on %s: %s: %v", info.Address, info.Device, err)
			continue
		}
		h.ports[info.Address] = &port{host: h, device: d, info: info}
		log.Info("pages may be read over RDMA, unencrypted", "port", info.String(), "numa_node", info.NUMANode)
	}
	return h
}

// openDevice opens a device, unless it is open already.
func (h *Host) openDevice(name string) (*device, error) {
	if i := slices.IndexFunc(h.devices, func(d *device) bool { return d.name == name }); i >= 0 {
		return h.devices[i], nil
	}

	var count int32
	list, err := create("list devices", ibvGetDeviceList, uintptr(unsafe.Pointer(&count)))
	if err != nil {
		return nil, err
	}
	defer func() { _, _ = call(ibvFreeDeviceList, list) }()

	handles := unsafe.Slice(at[uintptr](list), count)
	i := slices.IndexFunc(handles, func(handle uintptr) bool {
		text, _ := call(ibvGetDeviceName, handle)
		return unix.BytePtrToString(at[byte](text)) == name
	})
	if i < 0 {
		return nil, fmt.Errorf("libibverbs has no provider for it, or /dev/infiniband lacks it: %w", fs.ErrNotExist)
	}

	d := &device{name: name, index: len(h.devices)}
	if d.context, err = create("open device", ibvOpenDevice, handles[i]); err != nil {
		return nil, err
	}
	if err := do("query device", ibvQueryDevice, d.context, uintptr(unsafe.Pointer(&d.limits))); err != nil {
		return nil, err
	}
	if d.domain, err = create("allocate protection domain", ibvAllocPD, d.context); err != nil {
		return nil, err
	}
	h.devices = append(h.devices, d)
	return d, nil
}

// Register registers an extent of memory with every device. Its pages use TCP on a device that
// refuses it. release must be called before the extent is unmapped, and revokes all access to it.
func (h *Host) Register(memory []byte, numaNode int) (release func()) {
	e := &extent{start: addressOf(memory), size: uintptr(len(memory)), numaNode: numaNode}
	h.mu.Lock()
	e.address = h.nextAddress + uint64(e.start%regionAlignment)
	h.nextAddress = ((e.address+uint64(e.size))/regionAlignment + 1) * regionAlignment
	h.mu.Unlock()

	for _, d := range h.devices {
		region, err := create(d.name, ibvRegMRIOVA,
			d.domain, e.start, e.size, uintptr(e.address), accessLocalWrite|accessRemoteRead)
		e.regions, e.err = append(e.regions, region), cmp.Or(err, e.err)
	}

	h.mu.Lock()
	isFirstFailure := e.err != nil && !slices.ContainsFunc(h.extents, func(e *extent) bool { return e.err != nil })
	h.extents = slices.Insert(h.extents, h.countUpToLocked(e.start), e)
	h.mu.Unlock()
	if isFirstFailure {
		h.log.Warn("rdma: cannot register RAM, whose pages use TCP; raise the locked memory limit", "error", e.err)
	}
	return func() { h.deregister(e) }
}

func (h *Host) deregister(e *extent) {
	h.mu.Lock()
	h.extents = slices.DeleteFunc(h.extents, func(other *extent) bool { return other == e })
	h.mu.Unlock()

	// If this fails, the kernel keeps the old memory pinned, so it cannot reach another tenant.
	for _, region := range e.regions {
		if region == 0 {
			continue
		}
		if err := do("deregister memory", ibvDeregMR, region); err != nil {
			h.log.Error("rdma: recalled memory stays allocated", "error", err)
		}
	}
}

func addressOf(b []byte) uintptr { return uintptr(unsafe.Pointer(unsafe.SliceData(b))) }

// countUpToLocked returns the number of extents that start at or before an address.
func (h *Host) countUpToLocked(address uintptr) int {
	n, _ := slices.BinarySearchFunc(
		h.extents,
		address+1,
		func(e *extent, a uintptr) int { return cmp.Compare(e.start, a) },
	)
	return n
}

// findLocked returns the extent that contains a page, or nil.
func (h *Host) findLocked(page []byte) *extent {
	n := h.countUpToLocked(addressOf(page))
	if n == 0 || addressOf(page)+uintptr(len(page)) > h.extents[n-1].start+h.extents[n-1].size {
		return nil
	}
	return h.extents[n-1]
}

// PortAt implements Network.
func (h *Host) PortAt(local net.Addr) Port {
	address, _ := netip.ParseAddrPort(local.String())
	if p := h.ports[address.Addr().Unmap()]; p != nil {
		return p
	}
	return nil
}

// NUMANode implements Network.
func (h *Host) NUMANode(page []byte) int {
	h.mu.RLock()
	defer h.mu.RUnlock()
	if e := h.findLocked(page); e != nil {
		return e.numaNode
	}
	return UnknownNUMANode
}

// Problems implements Network.
func (h *Host) Problems() []string {
	h.mu.RLock()
	defer h.mu.RUnlock()

	var unregistered int64
	var err error
	for _, e := range h.extents {
		if e.err != nil {
			unregistered, err = unregistered+int64(e.size), e.err
		}
	}

	problems := slices.Clone(h.problems)
	if err != nil {
		problems = append(problems, fmt.Sprintf("pages in %s of RAM use TCP: cannot register it with %v; "+
			"raise the locked memory limit and restart", units.FormatBytes(unregistered), err))
	}
	return problems
}

// NUMANode implements Port.
func (p *port) NUMANode() int { return p.info.NUMANode }

// Locate implements Port.
func (p *port) Locate(page []byte) (Region, bool) {
	address, keys, ok := p.locate(page)
	return Region{Address: address, Key: keys.remoteKey}, ok
}

// locate returns a page's address in its region, and the region's keys.
func (p *port) locate(page []byte) (address uint64, keys ibvMR, ok bool) {
	p.host.mu.RLock()
	defer p.host.mu.RUnlock()
	e := p.host.findLocked(page)
	if e == nil || e.regions[p.device.index] == 0 {
		return 0, keys, false
	}
	return e.address + uint64(addressOf(page)-e.start), *at[ibvMR](e.regions[p.device.index]), true
}
