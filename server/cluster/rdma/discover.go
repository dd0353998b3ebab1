package rdma

import (
	"bytes"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"path"
	"slices"
	"strconv"
	"strings"
)

const devicesDir = "sys/class/infiniband"

// PortInfo describes an IP address of this machine that an RDMA port serves.
type PortInfo struct {
	Address    netip.Addr
	Device     string
	Port       int
	GID        netip.Addr // the port's address in the fabric
	GIDIndex   int
	InfiniBand bool // otherwise RoCE v2
	Active     bool
	NUMANode   int
}

// String implements fmt.Stringer.
func (p PortInfo) String() string {
	return fmt.Sprintf("%s port %d, GID %d (%s)", p.Device, p.Port, p.GIDIndex, p.Address)
}

// FindPorts returns the RDMA ports that serve the given addresses, or all if there are none. root is the
// root of the file system.
//
// A queue pair joins the two ports that carry its TCP connection. That pairs ports that can reach each
// other, even where each card of a server is on its own network.
func FindPorts(root fs.FS, addresses []netip.Addr) (ports []PortInfo) {
	dirs, _ := fs.Glob(root, devicesDir+"/*/ports/*") // the pattern is valid
	for _, dir := range dirs {
		ports = append(ports, readPort(root, dir, addressesOverInfiniBand)...)
	}

	return slices.DeleteFunc(ports, func(p PortInfo) bool {
		return len(addresses) > 0 && !slices.Contains(addresses, p.Address)
	})
}

// readPort returns a port's addresses. ipoib returns those of an InfiniBand GID.
func readPort(root fs.FS, dir string, ipoib func(gid netip.Addr) []netip.Addr) (ports []PortInfo) {
	deviceDir := path.Dir(path.Dir(dir))
	info := PortInfo{
		Device:     path.Base(deviceDir),
		InfiniBand: readText(root, dir+"/link_layer") == "InfiniBand",
		Active:     strings.HasSuffix(readText(root, dir+"/state"), " ACTIVE"),
		NUMANode:   UnknownNUMANode,
	}
	info.Port, _ = strconv.Atoi(path.Base(dir))
	if node, err := strconv.Atoi(readText(root, deviceDir+"/device/numa_node")); err == nil {
		info.NUMANode = node
	}

	// The table has gaps. An unused entry reads as zeros, and one of another network namespace as an error.
	table, _ := fs.ReadDir(root, dir+"/gids")
	for info.GIDIndex = range len(table) {
		info.GID = readGID(root, dir, info.GIDIndex)
		switch {
		case !info.GID.IsValid() || info.GID.IsUnspecified():
		case info.InfiniBand:
			for _, info.Address = range ipoib(info.GID) {
				ports = append(ports, info)
			}
		case !info.GID.IsLinkLocalUnicast() && isRoCEv2(root, dir, info.GIDIndex):
			info.Address = info.GID.Unmap()
			ports = append(ports, info)
		}
	}
	return ports
}

// currentGIDIndex returns the index of the port's GID, which can change when its link goes down and up.
func (p PortInfo) currentGIDIndex(root fs.FS) (int, error) {
	dir := fmt.Sprintf("%s/%s/ports/%d", devicesDir, p.Device, p.Port)
	if p.InfiniBand || (readGID(root, dir, p.GIDIndex) == p.GID && isRoCEv2(root, dir, p.GIDIndex)) {
		return p.GIDIndex, nil
	}

	for _, now := range readPort(root, dir, addressesOverInfiniBand) {
		if now.GID == p.GID {
			return now.GIDIndex, nil
		}
	}
	return 0, fmt.Errorf("%s no longer has a GID for %s", p.Device, p.Address)
}

// readText returns the content of a file in sysfs, or "" if it cannot be read.
func readText(root fs.FS, name string) string {
	text, _ := fs.ReadFile(root, name)
	return strings.TrimSpace(string(text))
}

func readGID(root fs.FS, dir string, index int) netip.Addr {
	gid, _ := netip.ParseAddr(readText(root, fmt.Sprintf("%s/gids/%d", dir, index)))
	return gid
}

func isRoCEv2(root fs.FS, dir string, index int) bool {
	return readText(root, fmt.Sprintf("%s/gid_attrs/types/%d", dir, index)) == "RoCE v2"
}

// addressesOverInfiniBand returns the addresses of a port's IPoIB interfaces. The hardware address of
// such an interface ends with the port's GUID, as the GID does.
func addressesOverInfiniBand(gid netip.Addr) (addresses []netip.Addr) {
	interfaces, _ := net.Interfaces() // without them, the port has no address and is reported as missing
	for _, i := range interfaces {
		if !bytes.HasSuffix(i.HardwareAddr, gid.AsSlice()[8:]) {
			continue
		}
		assigned, _ := i.Addrs()
		for _, a := range assigned {
			if prefix, err := netip.ParsePrefix(a.String()); err == nil && !prefix.Addr().IsLinkLocalUnicast() {
				addresses = append(addresses, prefix.Addr())
			}
		}
	}
	return addresses
}
