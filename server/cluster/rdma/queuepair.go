package rdma

import (
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"math/bits"
	"os"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/paging"
)

const (
	maxRetries     = 6                      // Soft-RoCE takes 7, the maximum, to mean forever
	retryUnit      = 4096 * time.Nanosecond // a retransmission timeout is this times a power of two
	maxActiveReads = 16                     // on the wire at once
	hopLimit       = 64
	sequenceMask   = 1<<24 - 1
)

// endpoint is QueuePair.Endpoint, which is little-endian.
type endpoint struct {
	GID       [16]byte
	QueuePair uint32
	Sequence  uint32 // of the first packet
	LID       uint16
	MTU       uint8 // enum ibv_mtu
	MaxReads  uint8
}

// queuePair implements QueuePair.
type queuePair struct {
	port     *port
	gidIndex int
	local    endpoint

	// Objects of the library; 0 until they are created.
	channel, completions, handle uintptr

	events *os.File // a copy of the channel's descriptor, for the runtime's poller

	// Arguments of calls. They are fields because the request points to the entry, which must not move.
	request ibvSendWR
	entry   ibvSGE
	results [MaxReads]ibvWC
}

// NewQueuePair implements Port.
func (p *port) NewQueuePair(role Role) (QueuePair, error) {
	q := &queuePair{port: p}
	if err := q.open(role); err != nil {
		q.Close()
		return nil, fmt.Errorf("%s: %w", p.device.name, err)
	}
	return q, nil
}

func (q *queuePair) open(role Role) (err error) {
	device, info := q.port.device, q.port.info
	if q.gidIndex, err = info.currentGIDIndex(q.port.host.root); err != nil {
		return err
	}
	var state ibvPortAttr
	err = do("query port", ibvQueryPort, device.context, uintptr(info.Port), uintptr(unsafe.Pointer(&state)))
	if err != nil {
		return err
	}
	if err := q.createQueues(); err != nil {
		return err
	}

	// The device reuses queue pair numbers. A random first sequence number makes it discard the late
	// packets of an earlier connection.
	var random [4]byte
	_, _ = rand.Read(random[:]) // never fails
	q.local = endpoint{
		GID:       info.GID.As16(),
		QueuePair: at[ibvQP](q.handle).number,
		Sequence:  binary.LittleEndian.Uint32(random[:]) & sequenceMask,
		LID:       state.lid,
		MTU:       uint8(state.activeMTU),
		MaxReads:  uint8(min(maxActiveReads, device.limits.maxReads, device.limits.maxIncomingReads)),
	}

	attr := ibvQPAttr{state: stateInit, port: uint8(info.Port)}
	if role == Source {
		attr.access = accessRemoteRead
	}
	return q.modify(&attr, attrPKeyIndex|attrPort|attrAccess)
}

// createQueues creates the queue pair, its completion queue and the channel that announces completions.
func (q *queuePair) createQueues() (err error) {
	device := q.port.device
	if q.channel, err = create("create completion channel", ibvCreateCompChannel, device.context); err != nil {
		return err
	}

	fd, err := unix.FcntlInt(uintptr(at[ibvCompChannel](q.channel).fd), unix.F_DUPFD_CLOEXEC, 0)
	if err != nil {
		return os.NewSyscallError("dup", err)
	}
	err = unix.SetNonblock(fd, true)
	q.events = os.NewFile(uintptr(fd), "rdma completions")
	if err != nil {
		return os.NewSyscallError("fcntl", err)
	}

	q.completions, err = create("create completion queue", ibvCreateCQ, device.context, MaxReads, 0, q.channel, 0)
	if err != nil {
		return err
	}

	attr := ibvQPInitAttr{
		sendCQ: q.completions, receiveCQ: q.completions, kind: reliableQP,
		maxSends: MaxReads, maxReceives: 1, maxSendSGEs: 1, maxReceiveSGEs: 1,
	}
	q.handle, err = create("create queue pair", ibvCreateQP, device.domain, uintptr(unsafe.Pointer(&attr)))
	return err
}

// modify moves the queue pair to attr.state, and sets the attributes in mask.
func (q *queuePair) modify(attr *ibvQPAttr, mask uintptr) error {
	return do("modify queue pair", ibvModifyQP, q.handle, uintptr(unsafe.Pointer(attr)), attrState|mask)
}

// Endpoint implements QueuePair.
func (q *queuePair) Endpoint() []byte {
	b, _ := binary.Append(nil, binary.LittleEndian, q.local) // the type has a fixed size
	return b
}

// Connect implements QueuePair.
func (q *queuePair) Connect(encoded []byte, timeout time.Duration) error {
	var remote endpoint
	if _, err := binary.Decode(encoded, binary.LittleEndian, &remote); err != nil {
		return fmt.Errorf("endpoint of %d bytes: %w", len(encoded), paging.ErrInvalid)
	}

	reads := min(q.local.MaxReads, remote.MaxReads)
	attr := ibvQPAttr{
		state:            stateReadyToReceive,
		address:          ibvAHAttr{destLID: remote.LID, port: uint8(q.port.info.Port)},
		pathMTU:          uint32(min(q.local.MTU, remote.MTU)),
		destQP:           remote.QueuePair,
		receivePSN:       remote.Sequence,
		sendPSN:          q.local.Sequence,
		maxReads:         reads,
		maxIncomingReads: reads,
		timeout:          uint8(min(bits.Len64(uint64(timeout/(maxRetries+1)/retryUnit)|1), 31)),
		retryCount:       maxRetries,
	}

	// Within an InfiniBand subnet, the LID is the whole address.
	if !q.port.info.InfiniBand {
		attr.address.isGlobal, attr.address.destGID = 1, remote.GID
		attr.address.gidIndex, attr.address.hopLimit = uint8(q.gidIndex), hopLimit
	}

	err := q.modify(&attr, attrAddress|attrPathMTU|attrDestQP|attrReceivePSN|attrMaxIncomingReads|attrMinRNRTimer)
	if err != nil {
		return err
	}
	attr.state = stateReadyToSend
	return q.modify(&attr, attrSendPSN|attrMaxReads|attrTimeout|attrRetryCount|attrRNRRetry)
}

// Read implements QueuePair.
func (q *queuePair) Read(dst []byte, from Region) error {
	address, keys, ok := q.port.locate(dst)
	if !ok {
		return fmt.Errorf("the destination of a read is not registered: %w", paging.ErrInvalid)
	}

	q.entry = ibvSGE{address: address, length: uint32(len(dst)), key: keys.localKey}
	q.request = ibvSendWR{
		sges: &q.entry, numSGEs: 1, opcode: opcodeRead, flags: sendSignaled,
		remoteAddress: from.Address, remoteKey: from.Key,
	}
	var rejected uintptr
	return do("post read", q.functions().postSend,
		q.handle, uintptr(unsafe.Pointer(&q.request)), uintptr(unsafe.Pointer(&rejected)))
}

func (q *queuePair) functions() *ibvContext { return at[ibvContext](q.port.device.context) }

// Wait implements QueuePair.
func (q *queuePair) Wait(timeout time.Duration) (int, error) {
	if n, err := q.poll(); n > 0 || err != nil {
		return n, err
	}

	// A completion that precedes the request for an event causes none, so poll again before sleeping.
	if err := do("request completion event", q.functions().reqNotifyCQ, q.completions, 0); err != nil {
		return 0, err
	}
	if n, err := q.poll(); n > 0 || err != nil {
		return n, err
	}
	if err := q.awaitEvent(timeout); err != nil && !errors.Is(err, os.ErrDeadlineExceeded) {
		return 0, err
	}
	return q.poll()
}

// awaitEvent sleeps until the channel has an event, and consumes it.
func (q *queuePair) awaitEvent(timeout time.Duration) error {
	raw, err := q.events.SyscallConn()
	if err = errors.Join(err, q.events.SetReadDeadline(time.Now().Add(timeout))); err != nil {
		return err
	}

	return raw.Read(func(uintptr) bool {
		var queue, tag uintptr
		result, _ := call(ibvGetCQEvent, q.channel, uintptr(unsafe.Pointer(&queue)), uintptr(unsafe.Pointer(&tag)))
		if int32(result) != 0 {
			return false
		}
		_, _ = call(ibvAckCQEvents, queue, 1)
		return true
	})
}

// failureNames explains the values of enum ibv_wc_status that a read is likely to get.
var failureNames = map[uint32]string{
	5:  "the queue pair has failed",
	10: "the source denies access",
	12: "the source does not answer",
}

// poll counts the reads that have completed, without waiting.
func (q *queuePair) poll() (int, error) {
	result, _ := call(q.functions().pollCQ, q.completions, MaxReads, uintptr(unsafe.Pointer(&q.results)))
	if int32(result) < 0 {
		return 0, fmt.Errorf("poll completions: %w", syscall.EIO)
	}

	for _, c := range q.results[:int32(result)] {
		if name, known := failureNames[c.status]; known {
			return 0, fmt.Errorf("read on %s: %s", q.port.device.name, name)
		} else if c.status != 0 {
			return 0, fmt.Errorf("read on %s: completion status %d", q.port.device.name, c.status)
		}
	}
	return int(int32(result)), nil
}

// Close implements QueuePair.
func (q *queuePair) Close() {
	if q.handle != 0 {
		// Resetting and destroying each stop all transfers. EIO means that the device is gone. Otherwise
		// the caller would reuse memory that the device still accesses, which only exiting prevents.
		resetErr := q.modify(&ibvQPAttr{state: stateReset}, 0)
		err := do("destroy queue pair", ibvDestroyQP, q.handle)
		if resetErr != nil && err != nil && !errors.Is(err, syscall.EIO) {
			panic(fmt.Sprintf("rdma: cannot stop transfers on %s: %v", q.port.device.name, err))
		}
	}

	// A failure below leaks only the object.
	if q.completions != 0 {
		_, _ = call(ibvDestroyCQ, q.completions)
	}
	if q.events != nil {
		_ = q.events.Close()
	}
	if q.channel != 0 {
		_, _ = call(ibvDestroyCompChannel, q.channel)
	}
}
