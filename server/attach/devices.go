package attach

import (
	"encoding/hex"
	"fmt"
	"slices"
	"strings"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/storage"
)

// Device is one of the node's GPUs. It is immutable after startup.
type Device struct {
	config.Device
	UUID     [16]byte
	NUMANode int // the nearest one, or storage.AnyNUMANode

	HBM     HBM    // nil without an HBM tier, or if the device could not be opened
	Index   int    // position of HBM in tier.Config.Devices
	Failure string // why the device could not be opened
}

// Usage returns the usage of the device's HBM tier. A device that could not be opened reports the
// state storage.Bypass.
func (d *Device) Usage() storage.Usage {
	if d.HBM == nil {
		return storage.Usage{State: storage.Bypass, Reason: d.Failure}
	}
	return d.HBM.Usage()
}

// Devices lists the node's GPUs in the configured order.
type Devices []*Device

// HasHBM reports whether the node has an HBM tier.
func (ds Devices) HasHBM() bool {
	return slices.ContainsFunc(ds, func(d *Device) bool { return d.HBM != nil })
}

// TotalUsage returns the usage of the whole HBM tier, which is ready if any device is.
func (ds Devices) TotalUsage() storage.Usage {
	total := storage.Usage{State: storage.Bypass}
	var reasons []string
	for _, d := range ds {
		u := d.Usage()
		if u.State == storage.Ready {
			total.State = storage.Ready
		}
		if u.Reason != "" {
			reasons = append(reasons, fmt.Sprintf("%v: %s", d, u.Reason))
		}

		total.Growing = total.Growing || (u.Growing && u.State == storage.Ready)
		total.BudgetBytes += u.BudgetBytes
		total.AllocatedBytes += u.AllocatedBytes
		total.UsedBytes += u.UsedBytes
		total.PageBytes += u.PageBytes
		total.Pages += u.Pages
	}
	total.Reason = strings.Join(reasons, "; ")
	return total
}

// find returns the device with the given name or UUID, or nil. A UUID may be formatted as by
// nvidia-smi.
func (ds Devices) find(name string) *Device {
	parsed, _ := config.ParseDevice(name)
	uuid := strings.ReplaceAll(strings.TrimPrefix(name, "GPU-"), "-", "")
	for _, d := range ds {
		if d.Device == parsed || strings.EqualFold(hex.EncodeToString(d.UUID[:]), uuid) {
			return d
		}
	}
	return nil
}

// defaultForRank returns the device of a rank that has not named one, or nil if there are no devices.
func (ds Devices) defaultForRank(rank uint32) *Device {
	if len(ds) == 0 {
		return nil
	}
	return ds[int(rank)%len(ds)]
}

// engineDevice describes the GPU that an engine runs on. It is immutable.
type engineDevice struct {
	gpu       *Device // nil if the engine has none
	hbm       HBM     // its HBM tier, if the engine maps that pool
	numaNodes []int   // the NUMA node of gpu, once per part; nil if unknown

	poolError string // why it does not get the pool that it wants, if the node was given an HBM tier
}

// chooseForEngine returns the device of an engine with the given device name and ranks. wantsPool
// means that the engine wants to map the device pool, the memory of the HBM tier. A process that
// names no device or rank and does not want the pool, such as a scheduler, gets no device. An
// engine that cannot have the pool works from RAM.
func (ds Devices) chooseForEngine(name string, ranks []uint32, wantsPool bool) (d engineDevice) {
	switch {
	case name != "":
		d.gpu = ds.find(name)
	case len(ranks) > 0:
		d.gpu = ds.defaultForRank(ranks[0])
	case wantsPool:
		d.gpu = ds.defaultForRank(0)
	}

	if wantsPool {
		d.hbm, d.poolError = ds.poolOf(d.gpu, name)
	}
	if d.gpu != nil && d.gpu.NUMANode != storage.AnyNUMANode {
		d.numaNodes = slices.Repeat([]int{d.gpu.NUMANode}, paging.MaxParts)
	}
	return d
}

// poolOf returns the HBM tier of gpu, which is nil if the node has no device of that name. It
// returns a reason instead if the tier is unusable, and neither if none is configured.
func (ds Devices) poolOf(gpu *Device, name string) (_ HBM, reason string) {
	if gpu == nil {
		if !ds.HasHBM() {
			return nil, ds.TotalUsage().Reason
		}
		return nil, fmt.Sprintf("device %q is not among this node's devices %v (see --device)", name, ds)
	}
	if u := gpu.Usage(); u.State == storage.Bypass && u.Reason != "" {
		return nil, fmt.Sprintf("%v: %s", gpu, u.Reason)
	}
	return gpu.HBM, ""
}

// deviceIndex returns the index in tier.Config.Devices of the pool that the engine maps, or -1.
func (d *engineDevice) deviceIndex() int {
	if d.hbm == nil {
		return -1
	}
	return d.gpu.Index
}

// noHBMError explains why the engine cannot use the HBM tier.
func (a *Attachment) noHBMError() error {
	switch {
	case a.poolError != "":
		return fmt.Errorf("cannot use the HBM tier: %s: %w", a.poolError, paging.ErrInvalid)
	case !a.mgr.devices.HasHBM():
		return fmt.Errorf("cannot use the HBM tier: this node has none (see --hbm): %w", paging.ErrInvalid)
	case a.gpu != nil && a.gpu.HBM == nil:
		return fmt.Errorf("cannot use the HBM of %v: %s: %w", a.gpu, a.gpu.Failure, paging.ErrInvalid)
	}
	return fmt.Errorf("cannot use HBM: attach with device_pool: %w", paging.ErrInvalid)
}

// placement returns the devices and NUMA nodes on which to put the pages that the engine requests.
// That is the engine's own device or, if it has none, the devices of the ranks that read the pages.
func (a *Attachment) placement(ns paging.NamespaceID, layout *paging.Layout, parts paging.PartSet) tier.Placement {
	if a.gpu == nil {
		return a.mgr.placeByRank(ns, layout, parts, a.group)
	}

	p := tier.Placement{NUMANodes: a.numaNodes}
	if a.gpu.HBM != nil {
		p.Devices = []tier.DeviceParts{{Device: a.gpu.Index, Parts: parts}}
	}
	return p
}

// preferredNUMANodes returns the NUMA node for each part, as placement does. It skips computing the
// placement if the engine has its own device or no device has a known NUMA node.
func (a *Attachment) preferredNUMANodes(ns paging.NamespaceID, layout *paging.Layout) []int {
	hasKnownNUMANode := func(d *Device) bool { return d.NUMANode != storage.AnyNUMANode }
	if a.gpu != nil || !slices.ContainsFunc(a.mgr.devices, hasKnownNUMANode) {
		return a.numaNodes
	}
	return a.placement(ns, layout, layout.AllParts()).NUMANodes
}

// Placement returns where parts of a namespace belong, judging by the engines that are attached. It
// is for transfers that no engine has requested.
func (m *Manager) Placement(ns *paging.Namespace, parts paging.PartSet) tier.Placement {
	return m.placeByRank(ns.ID(), &ns.Layout, parts, nil)
}

// placeByRank assigns each part to the devices of the ranks that read it. A rank's device is the
// device of its oldest attachment that uses the namespace. If g is not nil, only attachments in
// that group count. A rank without such an attachment is mapped to a device by its number.
func (m *Manager) placeByRank(
	ns paging.NamespaceID,
	layout *paging.Layout,
	parts paging.PartSet,
	g *group,
) tier.Placement {
	if len(m.devices) == 0 {
		return tier.Placement{}
	}

	// Find the attachments that will read the pages. One that declared the rank is preferred to one
	// that declared no ranks.
	readers := slices.DeleteFunc(m.attachments.all(), func(a *Attachment) bool {
		return a.gpu == nil || (g != nil && a.group != g) || !a.usesNamespace(ns)
	})
	slices.SortFunc(readers, func(a, b *Attachment) int { return a.attachedAt.Compare(b.attachedAt) })
	deviceOf := func(rank uint32) *Device {
		i := slices.IndexFunc(readers, func(a *Attachment) bool { return slices.Contains(a.ranks, rank) })
		if i < 0 {
			i = slices.IndexFunc(readers, func(a *Attachment) bool { return len(a.ranks) == 0 })
		}
		if i < 0 {
			return m.devices.defaultForRank(rank)
		}
		return readers[i].gpu
	}

	// A part that lists no ranks is read by every rank.
	var allRanks []uint32
	for rank := range min(max(layout.TP, 1), tier.MaxDevices) {
		allRanks = append(allRanks, rank)
	}

	// Put each part on the device of every rank that reads it, and on the NUMA node of the first.
	p := tier.Placement{NUMANodes: slices.Repeat([]int{storage.AnyNUMANode}, len(layout.Parts))}
	partsByDevice := map[*Device]paging.PartSet{}
	for _, part := range parts.Intersect(layout.AllParts()).All() {
		ranks := layout.Parts[part].Ranks
		if len(ranks) == 0 {
			ranks = allRanks
		}
		for _, rank := range ranks[:min(len(ranks), tier.MaxDevices)] {
			d := deviceOf(rank)
			partsByDevice[d] = partsByDevice[d].With(part)
		}
		p.NUMANodes[part] = deviceOf(ranks[0]).NUMANode
	}

	// A device without an HBM tier affects only the choice of NUMA node.
	for _, d := range m.devices {
		if d.HBM != nil && !partsByDevice[d].IsEmpty() {
			p.Devices = append(p.Devices, tier.DeviceParts{Device: d.Index, Parts: partsByDevice[d]})
		}
	}
	return p
}

// usesNamespace reports whether the engine has registered a namespace.
func (a *Attachment) usesNamespace(id paging.NamespaceID) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return slices.Contains(a.namespaces, id)
}
