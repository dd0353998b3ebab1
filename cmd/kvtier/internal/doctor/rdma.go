package doctor

import (
	"context"
	"fmt"
	"io/fs"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/server/cluster/rdma"
	"github.com/kvtier/kvtier/server/config"
)

// checkRDMA checks the library, that each address for pages has an active port with a GID, and that the RAM
// tier can be registered. These are warnings, because the node falls back to TCP.
func checkRDMA(_ context.Context, h *Host, c *config.Config) finding {
	addresses, err := c.PageAddresses()
	if err != nil {
		return fail("correct peer-links", "%v", err)
	}

	all := rdma.FindPorts(h.files, nil)
	switch {
	case !c.RDMA && len(all) == 0:
		return ok("off")
	case !c.RDMA:
		f := ok("off; available on %s", describePorts(all))
		f.Fix = "if only trusted hosts can reach that network, set rdma to take page transfers off the CPUs"
		return f
	case len(all) == 0:
		return warn("load the card's driver, and give its RoCE or IPoIB interface an IP address",
			"no device has a GID for an IP address")
	}
	if err := h.loadVerbs(); err != nil {
		return warn("", "%v", err)
	}

	ports := rdma.FindPorts(h.files, addresses)
	for _, address := range addresses {
		if !slices.ContainsFunc(ports, func(p rdma.PortInfo) bool { return p.Address == address }) {
			return warn("list the addresses of RDMA devices in peer-links",
				"no device has a GID for %s; there is %s", address, describePorts(all))
		}
	}

	devices := map[string]bool{}
	for _, p := range ports {
		devices[p.Device] = true
		if !p.Active {
			return warn("check its cable, switch port and subnet manager", "%v is not active", p)
		}
	}
	if files, _ := fs.Glob(h.files, "dev/infiniband/uverbs*"); len(files) < len(devices) {
		return warn("load ib_uverbs; in a container, request the devices from a device plugin",
			"/dev/infiniband has %d of %d devices", len(files), len(devices))
	}

	// The kernel counts the memory once for each device.
	needed := (int64(c.RAMBytes) + c.LoadBufferBytes()) * int64(len(devices))
	if limit, err := h.rlimit(unix.RLIMIT_MEMLOCK); err == nil && limit < uint64(needed) && !h.mayLockMemory() {
		return warn("set LimitMEMLOCK=infinity or ulimit -l unlimited, or grant CAP_IPC_LOCK",
			"%s can be locked, but registering ram and buffers with %s needs %s",
			units.FormatBytes(int64(limit)), units.Count(len(devices), "device"), units.FormatBytes(needed))
	}
	return ok("%s", describePorts(ports))
}

func describePorts(ports []rdma.PortInfo) string {
	var texts []string
	for _, p := range ports {
		text := p.String()
		if p.NUMANode != rdma.UnknownNUMANode {
			text += fmt.Sprint(" on NUMA node ", p.NUMANode)
		}
		texts = append(texts, text)
	}
	return strings.Join(texts, "; ")
}

// mayLockMemory reports whether the process has CAP_IPC_LOCK, which lifts RLIMIT_MEMLOCK.
func (h *Host) mayLockMemory() bool {
	status, _ := fs.ReadFile(h.files, "proc/self/status")
	_, text, _ := strings.Cut(string(status), "CapEff:")
	text, _, _ = strings.Cut(text, "\n")
	capabilities, _ := strconv.ParseUint(strings.TrimSpace(text), 16, 64)
	return capabilities&(1<<unix.CAP_IPC_LOCK) != 0
}
