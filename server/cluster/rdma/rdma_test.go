package rdma

import (
	"encoding/binary"
	"fmt"
	"log/slog"
	"net/netip"
	"testing"
	"testing/fstest"
	"unsafe"
)

// The tests that need a device are in test/platforms.

// The numbers are what a C compiler gives for <infiniband/verbs.h>.
func TestLayouts(t *testing.T) {
	for name, test := range map[string]struct{ got, want uintptr }{
		"context poll_cq":       {unsafe.Offsetof(ibvContext{}.pollCQ), 96},
		"context post_send":     {unsafe.Offsetof(ibvContext{}.postSend), 208},
		"device max_qp_rd_atom": {unsafe.Offsetof(ibvDeviceAttr{}.maxIncomingReads), 144},
		"device size":           {unsafe.Sizeof(ibvDeviceAttr{}), 232},
		"port lid":              {unsafe.Offsetof(ibvPortAttr{}.lid), 34},
		"qp_attr ah_attr":       {unsafe.Offsetof(ibvQPAttr{}.address), 56},
		"qp_attr max_rd_atomic": {unsafe.Offsetof(ibvQPAttr{}.maxReads), 126},
		"qp_attr size":          {unsafe.Sizeof(ibvQPAttr{}), 144},
		"qp_init_attr size":     {unsafe.Sizeof(ibvQPInitAttr{}), 64},
		"send_wr size":          {unsafe.Sizeof(ibvSendWR{}), 128},
		"wc size":               {unsafe.Sizeof(ibvWC{}), 48},
		"endpoint size":         {uintptr(binary.Size(endpoint{})), EndpointBytes},
	} {
		if test.got != test.want {
			t.Errorf("%s: got %d, want %d", name, test.got, test.want)
		}
	}
}

func TestFindPorts(t *testing.T) {
	root := fstest.MapFS{}
	set := func(name, text string) { root[devicesDir+"/"+name] = &fstest.MapFile{Data: []byte(text + "\n")} }
	setGID := func(index int, gid, kind string) {
		set(fmt.Sprint("mlx5_0/ports/1/gids/", index), gid)
		set(fmt.Sprint("mlx5_0/ports/1/gid_attrs/types/", index), kind)
	}
	const mapped = "0000:0000:0000:0000:0000:ffff:0a01:0107"
	set("mlx5_0/device/numa_node", "1")
	set("mlx5_0/ports/1/state", "4: ACTIVE")
	setGID(0, "fe80::1", "RoCE v2")
	setGID(1, mapped, "IB/RoCE v1")
	setGID(2, "::", "")
	setGID(3, mapped, "RoCE v2")
	setGID(4, "fd00::7", "RoCE v2")

	ports := FindPorts(root, []netip.Addr{netip.MustParseAddr("10.1.1.7")})
	if fmt.Sprint(ports) != "[mlx5_0 port 1, GID 3 (10.1.1.7)]" || ports[0].NUMANode != 1 || !ports[0].Active {
		t.Fatalf("got %#v", ports)
	}
	if all := FindPorts(root, nil); len(all) != 2 {
		t.Errorf("got %v, want both addresses", all)
	}

	// The link goes down and up.
	setGID(3, "::", "")
	if _, err := ports[0].currentGIDIndex(root); err == nil {
		t.Error("found a GID that is gone")
	}
	setGID(2, mapped, "RoCE v2")
	if index, err := ports[0].currentGIDIndex(root); index != 2 {
		t.Errorf("got index %d, %v, want 2", index, err)
	}

	set("mlx5_1/ports/1/link_layer", "InfiniBand")
	set("mlx5_1/ports/1/gids/0", "fe80::2")
	ipoib := func(netip.Addr) []netip.Addr { return []netip.Addr{netip.MustParseAddr("10.2.0.7")} }
	if got := fmt.Sprint(
		readPort(root, devicesDir+"/mlx5_1/ports/1", ipoib),
	); got != "[mlx5_1 port 1, GID 0 (10.2.0.7)]" {
		t.Errorf("InfiniBand: got %s", got)
	}
}

func TestWithoutDevice(t *testing.T) {
	h := Open(fstest.MapFS{}, nil, slog.New(slog.DiscardHandler))
	if len(h.Problems()) != 1 {
		t.Errorf("got problems %q, want one", h.Problems())
	}

	memory := make([]byte, 300)
	release := h.Register(memory[100:200], 1)
	h.Register(memory[200:], 0)
	for span, want := range map[[2]int]int{{0, 100}: -1, {100, 200}: 1, {199, 201}: -1, {200, 201}: 0} {
		if got := h.NUMANode(memory[span[0]:span[1]]); got != want {
			t.Errorf("bytes %v are on NUMA node %d, want %d", span, got, want)
		}
	}
	release()
	if h.NUMANode(memory[100:200]) != UnknownNUMANode {
		t.Error("found a released extent")
	}
}
