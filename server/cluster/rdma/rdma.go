// Package rdma reads pages from the memory of another node with one-sided RDMA reads. It loads
// libibverbs at run time, so the binary needs no cgo and starts without the library.
//
// The package registers extents and runs queue pairs. Package transport decides what may be read and
// when: it exchanges endpoints and regions over a peer connection, and keeps the slots at both ends
// pinned. The interfaces below let it be tested without a device.
//
// No memory or queue pair ever allows remote writes. Each registration gets a range of addresses that
// the process never uses again, so a region of a recalled extent stays invalid even if the device
// reuses its key.
package rdma

import (
	"net"
	"time"
)

// UnknownNUMANode is the NUMA node of memory or a device that has no known one.
const UnknownNUMANode = -1

// Network is a node's RDMA devices and the memory that is registered with them. It is safe for concurrent
// use.
type Network interface {
	// PortAt returns the port that has the local address of a TCP connection, or nil.
	PortAt(local net.Addr) Port
	// NUMANode returns the NUMA node of a page in the RAM tier.
	NUMANode(page []byte) int
	// Problems describes what keeps this node from using RDMA fully, one line each.
	Problems() []string
}

// Port is a port of a device, with one of its addresses. It is safe for concurrent use.
type Port interface {
	// NUMANode returns the NUMA node of the device.
	NUMANode() int
	// Locate returns the region through which peers read a page. It fails for memory that is not
	// registered, which also cannot be the destination of a read.
	Locate(page []byte) (Region, bool)
	// NewQueuePair creates one end of a connection. The caller must close it.
	NewQueuePair(role Role) (QueuePair, error)
}

// Region is the start of registered memory, as a reader names it.
type Region struct {
	Address uint64
	Key     uint32
}

// Role is what one end of a connection does.
type Role uint8

// Only a Source lets the other end read its memory.
const (
	Reader Role = iota
	Source
)

const (
	// MaxReads is the number of reads that a QueuePair may have outstanding.
	MaxReads = 64
	// EndpointBytes is the length of QueuePair.Endpoint.
	EndpointBytes = 28
)

// QueuePair is one end of a reliable connection. It is not safe for concurrent use. After an error it
// can only be closed.
type QueuePair interface {
	// Endpoint returns what the other end must pass to Connect.
	Endpoint() []byte
	// Connect makes the queue pair ready. The device retransmits for about timeout before a read fails.
	Connect(endpoint []byte, timeout time.Duration) error
	// Read starts reading into dst. The device may write dst until Wait has counted the read, or until
	// Close.
	Read(dst []byte, from Region) error
	// Wait returns how many more reads have completed, which they do in order. It waits for at most
	// timeout, and may return 0 sooner.
	Wait(timeout time.Duration) (int, error)
	// Close destroys the queue pair. When it returns, the device neither reads nor writes memory for it.
	Close()
}
