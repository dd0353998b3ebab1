package rdma

import (
	"cmp"
	"fmt"
	"sync"
	"syscall"
	"unsafe"
)

// This file mirrors the parts of <infiniband/verbs.h> that the package uses. The layouts are the same on
// amd64 and arm64. Structures that the library allocates are declared only up to the last field in use.

// Entry points of libibverbs.
var (
	ibvGetDeviceList, ibvFreeDeviceList, ibvGetDeviceName, ibvOpenDevice   uintptr
	ibvQueryDevice, ibvQueryPort, ibvAllocPD, ibvRegMRIOVA, ibvDeregMR     uintptr
	ibvCreateCompChannel, ibvDestroyCompChannel, ibvCreateCQ, ibvDestroyCQ uintptr
	ibvGetCQEvent, ibvAckCQEvents, ibvCreateQP, ibvModifyQP, ibvDestroyQP  uintptr
)

var entries = map[string]*uintptr{
	"ibv_get_device_list":      &ibvGetDeviceList,
	"ibv_free_device_list":     &ibvFreeDeviceList,
	"ibv_get_device_name":      &ibvGetDeviceName,
	"ibv_open_device":          &ibvOpenDevice,
	"ibv_query_device":         &ibvQueryDevice,
	"ibv_query_port":           &ibvQueryPort,
	"ibv_alloc_pd":             &ibvAllocPD,
	"ibv_reg_mr_iova":          &ibvRegMRIOVA,
	"ibv_dereg_mr":             &ibvDeregMR,
	"ibv_create_comp_channel":  &ibvCreateCompChannel,
	"ibv_destroy_comp_channel": &ibvDestroyCompChannel,
	"ibv_create_cq":            &ibvCreateCQ,
	"ibv_destroy_cq":           &ibvDestroyCQ,
	"ibv_get_cq_event":         &ibvGetCQEvent,
	"ibv_ack_cq_events":        &ibvAckCQEvents,
	"ibv_create_qp":            &ibvCreateQP,
	"ibv_modify_qp":            &ibvModifyQP,
	"ibv_destroy_qp":           &ibvDestroyQP,
}

// Load loads libibverbs, once. Open calls it.
var Load = sync.OnceValue(func() error {
	if err := loadLibrary(); err != nil {
		return fmt.Errorf("%w; install libibverbs1 and ibverbs-providers", err)
	}
	return nil
})

const (
	accessLocalWrite = 1 // IBV_ACCESS_LOCAL_WRITE
	accessRemoteRead = 4 // IBV_ACCESS_REMOTE_READ
	reliableQP       = 2 // IBV_QPT_RC
	opcodeRead       = 4 // IBV_WR_RDMA_READ
	sendSignaled     = 2 // IBV_SEND_SIGNALED
)

// enum ibv_qp_state.
const (
	stateReset = iota
	stateInit
	stateReadyToReceive
	stateReadyToSend
)

// enum ibv_qp_attr_mask.
const (
	attrState = 1 << iota
	_
	_
	attrAccess
	attrPKeyIndex
	attrPort
	_
	attrAddress
	attrPathMTU
	attrTimeout
	attrRetryCount
	attrRNRRetry
	attrReceivePSN
	attrMaxReads
	_
	attrMinRNRTimer
	attrSendPSN
	attrMaxIncomingReads
	_
	_
	attrDestQP
)

// ibvContext is struct ibv_context. The header calls these three functions inline.
type ibvContext struct {
	_           [12]uintptr
	pollCQ      uintptr
	reqNotifyCQ uintptr
	_           [12]uintptr
	postSend    uintptr
}

// ibvDeviceAttr is struct ibv_device_attr.
type ibvDeviceAttr struct {
	_                [18]uint64
	maxIncomingReads int32 // max_qp_rd_atom
	_                [2]int32
	maxReads         int32 // max_qp_init_rd_atom
	_                [9]uint64
}

// ibvPortAttr is struct ibv_port_attr.
type ibvPortAttr struct {
	_         [2]uint32
	activeMTU uint32
	_         [11]uint16
	lid       uint16
	_         [7]uint32
}

// ibvMR is struct ibv_mr.
type ibvMR struct {
	_                   [9]uint32
	localKey, remoteKey uint32
}

// ibvCompChannel is struct ibv_comp_channel.
type ibvCompChannel struct {
	_  uintptr
	fd int32
}

// ibvQP is struct ibv_qp.
type ibvQP struct {
	_      [13]uint32
	number uint32
}

// ibvQPInitAttr is struct ibv_qp_init_attr.
type ibvQPInitAttr struct {
	_                           uintptr
	sendCQ, receiveCQ           uintptr
	_                           uintptr
	maxSends, maxReceives       uint32
	maxSendSGEs, maxReceiveSGEs uint32
	_                           uint32
	kind                        uint32
	_                           [2]uint32
}

// ibvAHAttr is struct ibv_ah_attr.
type ibvAHAttr struct {
	destGID            [16]byte
	_                  uint32
	gidIndex, hopLimit uint8
	_                  uint16
	destLID            uint16
	_                  [3]uint8
	isGlobal, port     uint8
	_                  uint8
}

// ibvQPAttr is struct ibv_qp_attr.
type ibvQPAttr struct {
	state, _, pathMTU, _, _                          uint32
	receivePSN, sendPSN, destQP, access              uint32
	_                                                [5]uint32
	address, _                                       ibvAHAttr
	_                                                [3]uint16
	maxReads, maxIncomingReads                       uint8
	minRNRTimer, port, timeout, retryCount, rnrRetry uint8
	_                                                [11]uint8
}

// ibvSGE is struct ibv_sge.
type ibvSGE struct {
	address     uint64
	length, key uint32
}

// ibvSendWR is struct ibv_send_wr, for a read.
type ibvSendWR struct {
	_                         [2]uint64
	sges                      *ibvSGE
	numSGEs, opcode, flags, _ uint32
	remoteAddress             uint64
	remoteKey                 uint32
	_                         [19]uint32
}

// ibvWC is struct ibv_wc.
type ibvWC struct {
	_      uint64
	status uint32
	_      [9]uint32
}

// at returns the library's memory at an address.
func at[T any](address uintptr) *T { return *(**T)(unsafe.Pointer(&address)) }

// create calls a function that returns a pointer, or NULL with errno.
//
//go:uintptrescapes
func create(what string, function uintptr, args ...uintptr) (uintptr, error) {
	result, errno := call(function, args...)
	if result == 0 {
		return 0, fmt.Errorf("%s: %w", what, cmp.Or(errno, syscall.EIO))
	}
	return result, nil
}

// do calls a function that returns 0, an error number, or -1 with errno.
//
//go:uintptrescapes
func do(what string, function uintptr, args ...uintptr) error {
	result, errno := call(function, args...)
	switch code := int32(result); {
	case code == 0:
		return nil
	case code > 0:
		errno = syscall.Errno(code)
	}
	return fmt.Errorf("%s: %w", what, errno)
}
