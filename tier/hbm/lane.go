package hbm

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/paging"
)

// This file runs batches of page transfers on a device stream. A batch queues its copies and a
// checksum kernel, waits for the stream, and then compares the checksums. The device can only copy
// directly to and from host memory that is registered with it. Other host memory goes through the
// lane's bounce buffer, one chunk at a time.

const (
	// bounceBufferBytes is the size of the registered buffer used for unregistered host memory.
	bounceBufferBytes = 4 << 20
	// maxBatchPages is the number of checksum results that a lane has space for.
	maxBatchPages = 1024
	// batchTimeout bounds one batch. The largest batch takes about a second on a slow bus.
	batchTimeout = 30 * time.Second
)

// pageTransfer is the transfer of one page into an HBM slot or out of it.
type pageTransfer struct {
	bytes        int64
	slot         gpu.Addr
	wantChecksum uint64 // expected checksum
	src          []byte // host source, or nil
	dst          []byte // host destination, or nil

	checksumAddr gpu.Addr // address that the device checksums; 0 if the host does it
	checksum     uint64   // computed checksum
	err          error
}

// lane is a device stream with its scratch buffers. It is not safe for concurrent use.
type lane struct {
	stream    gpu.Stream
	checksums gpu.Mem // checksum results, on the device
	host      []byte  // the bounce buffer, followed by a copy of the results
	bounce    gpu.Mem // the registration of host

	ctx    context.Context // cancelled by close
	cancel context.CancelFunc
	waits  sync.WaitGroup // goroutines that wait for a batch that timed out
}

// newLane creates a stream on dev and allocates its buffers.
func newLane(dev gpu.Device) (_ *lane, err error) {
	l := new(lane)
	l.ctx, l.cancel = context.WithCancel(context.Background())
	defer func() {
		if err != nil {
			err = errors.Join(deviceError(err), l.close())
		}
	}()

	if l.stream, err = dev.NewStream(); err != nil {
		return nil, err
	}
	if l.checksums, err = dev.Alloc(8*maxBatchPages, gpu.Private); err != nil {
		return nil, err
	}

	l.host, err = syscall.Mmap(-1, 0, bounceBufferBytes+8*maxBatchPages, syscall.PROT_READ|syscall.PROT_WRITE,
		syscall.MAP_PRIVATE|syscall.MAP_ANON)
	if err != nil {
		return nil, fmt.Errorf("%w: allocate bounce buffer: %w", gpu.ErrNoMemory, err)
	}

	if l.bounce, err = dev.Register(l.host); err != nil {
		return nil, err
	}

	// A warm-up launch makes the driver allocate its resources before engines fill the device.
	return l, errors.Join(l.queueChecksums([]pageTransfer{{bytes: 16, checksumAddr: l.checksums.Addr()}}), l.sync())
}

// close frees the lane's resources. It must be idle.
func (l *lane) close() error {
	l.cancel()
	l.waits.Wait()
	var errs []error
	var freeErr error
	if l.bounce != nil {
		freeErr = l.bounce.Free()
	}

	// Keep the buffer mapped if the device may still use it.
	errs = append(errs, freeErr)
	if l.host != nil && freeErr == nil {
		errs = append(errs, syscall.Munmap(l.host))
	}
	if l.checksums != nil {
		errs = append(errs, l.checksums.Free())
	}
	if l.stream != nil {
		errs = append(errs, l.stream.Close())
	}
	return errors.Join(errs...)
}

// addrResolver returns the device address of registered host memory.
type addrResolver func(b []byte) (gpu.Addr, bool)

// run transfers items and sets each item's result. A returned error applies to all of them.
func (l *lane) run(resolve addrResolver, items []pageTransfer) error {
	for len(items) > 0 {
		n := min(len(items), maxBatchPages)
		if err := l.runBatch(resolve, items[:n]); err != nil {
			return err
		}
		items = items[n:]
	}
	return nil
}

// runBatch copies items in, then out, and then verifies them at their final destination. Verifying
// first would miss a stray engine write between the checksum and the copy.
func (l *lane) runBatch(resolve addrResolver, items []pageTransfer) error {
	if err := l.copyIn(resolve, items); err != nil {
		return err
	}

	if err := l.copyOut(resolve, items); err != nil {
		return err
	}
	if err := l.queueChecksums(items); err != nil {
		return err
	}
	if err := l.sync(); err != nil {
		return err
	}
	return l.verify(items)
}

// verify compares the items' checksums, computing on the host any that the device could not.
func (l *lane) verify(items []pageTransfer) (err error) {
	for i := range items {
		item := &items[i]

		// Prefer the checksum that the device computed. Otherwise use the copy in host memory, and
		// only as a last resort read the slot back.
		switch {
		case item.checksumAddr != 0:
			item.checksum = binary.LittleEndian.Uint64(l.host[bounceBufferBytes+8*i:])
		case item.dst != nil:
			item.checksum = paging.Checksum(item.dst)
		default:
			if item.checksum, err = l.checksumOnHost(item); err != nil {
				return err
			}
		}

		if item.checksum != item.wantChecksum {
			item.err = fmt.Errorf("page on the device has checksum %016x, want %016x: %w",
				item.checksum, item.wantChecksum, paging.ErrCorrupt)
		}
	}
	return nil
}

// canChecksumOnDevice reports whether a page has the 16-byte alignment that the device's checksum kernel
// needs.
func canChecksumOnDevice(at gpu.Addr, bytes int64) bool { return at%16 == 0 && bytes%16 == 0 }

// copyIn queues the copies into the slots.
func (l *lane) copyIn(resolve addrResolver, items []pageTransfer) error {
	var batch []gpu.Copy
	for i := range items {
		item := &items[i]

		if item.src == nil {
			continue
		}

		// Registered memory joins the batch. Other memory is copied now, through the bounce buffer.
		if at, ok := resolve(item.src); ok {
			batch = append(batch, gpu.Copy{Dst: item.slot, Src: at, Bytes: item.bytes})
		} else if err := l.copyInBounced(item.slot, item.src); err != nil {
			return err
		}
	}

	for part := range slices.Chunk(batch, gpu.MaxBatch) {
		if err := l.stream.Copy(part); err != nil {
			return deviceError(err)
		}
	}
	return nil
}

// queueChecksums queues the checksum kernels and the copy of their results to the host.
func (l *lane) queueChecksums(items []pageTransfer) error {
	// A launch handles one page size, so group runs of pages that have the same size and are
	// checksummed in the same place (device or host).
	for from := 0; from < len(items); {
		to := from + 1
		for to < len(items) && items[to].bytes == items[from].bytes &&
			(items[to].checksumAddr == 0) == (items[from].checksumAddr == 0) {
			to++
		}

		if items[from].checksumAddr != 0 {
			k := gpu.PageSum{Bytes: items[from].bytes, Out: l.checksums.Addr() + gpu.Addr(8*from)}
			for _, item := range items[from:to] {
				k.Pages = append(k.Pages, item.checksumAddr)
			}
			if err := l.stream.Launch(&k); err != nil {
				return deviceError(err)
			}
		}
		from = to
	}

	results := gpu.Copy{Dst: l.bounce.Addr() + bounceBufferBytes, Src: l.checksums.Addr(), Bytes: int64(8 * len(items))}
	return deviceError(l.stream.Copy([]gpu.Copy{results}))
}

// copyOut queues the copies to the host, and chooses where the device will checksum each page.
// Bounced copies complete synchronously.
func (l *lane) copyOut(resolve addrResolver, items []pageTransfer) error {
	var batch []gpu.Copy
	for i := range items {
		item := &items[i]
		switch {
		case item.dst == nil:
			if canChecksumOnDevice(item.slot, item.bytes) {
				item.checksumAddr = item.slot
			}
		default:
			// A registered destination is checksummed in place by the device. For any other, checksumAddr
			// stays 0 and verify computes the checksum on the host.
			at, registered := resolve(item.dst)
			if !registered {
				if err := l.copyOutBounced(item.dst, item.slot); err != nil {
					return err
				}
				continue
			}

			batch = append(batch, gpu.Copy{Dst: at, Src: item.slot, Bytes: item.bytes})
			if canChecksumOnDevice(at, item.bytes) {
				item.checksumAddr = at
			}
		}
	}
	return deviceError(l.stream.Copy(batch))
}

// copyInBounced copies unregistered host memory to the device through the bounce buffer.
func (l *lane) copyInBounced(slot gpu.Addr, src []byte) error {
	for len(src) > 0 {
		n := copy(l.host[:bounceBufferBytes], src)
		if err := l.stream.Copy([]gpu.Copy{{Dst: slot, Src: l.bounce.Addr(), Bytes: int64(n)}}); err != nil {
			return deviceError(err)
		}
		if err := l.sync(); err != nil {
			return err
		}
		src = src[n:]
		slot += gpu.Addr(n)
	}
	return nil
}

// copyOutBounced copies device memory to unregistered host memory through the bounce buffer.
func (l *lane) copyOutBounced(dst []byte, slot gpu.Addr) error {
	return l.readInChunks(slot, int64(len(dst)), func(b []byte) { dst = dst[copy(dst, b):] })
}

// checksumOnHost computes the checksum of a slot on the host, for pages that the device cannot
// checksum.
func (l *lane) checksumOnHost(item *pageTransfer) (uint64, error) {
	var h paging.Hasher
	h.Reset()
	err := l.readInChunks(item.slot, item.bytes, func(b []byte) { _, _ = h.Write(b) }) // never fails
	return h.Sum64(), err
}

// readInChunks passes n bytes of device memory to consume, one bounce buffer at a time.
func (l *lane) readInChunks(at gpu.Addr, n int64, consume func(b []byte)) error {
	for n > 0 {
		part := min(n, bounceBufferBytes)
		if err := l.stream.Copy([]gpu.Copy{{Dst: l.bounce.Addr(), Src: at, Bytes: part}}); err != nil {
			return deviceError(err)
		}
		if err := l.sync(); err != nil {
			return err
		}
		consume(l.host[:part])
		at += gpu.Addr(part)
		n -= part
	}
	return nil
}

// waitForQueuedWork waits for the work that a failed batch had queued, and returns err. If that
// work does not finish, it returns a paging.PendingIOError.
func (l *lane) waitForQueuedWork(err error) error {
	if paging.PendingIO(err) != nil {
		return err
	}
	if syncErr := l.sync(); syncErr != nil {
		return paging.WithPendingIO(fmt.Errorf("%w, after %s", syncErr, err.Error()), paging.PendingIO(syncErr))
	}
	return err
}

// sync waits for all queued work. Every error is a paging.PendingIOError. After a timeout its
// channel closes when the work completes. After a device failure it never does.
func (l *lane) sync() error {
	done := make(chan struct{})
	fence, err := l.stream.Record()
	if err != nil {
		return paging.WithPendingIO(deviceError(err), done)
	}

	ctx, cancel := context.WithTimeout(l.ctx, batchTimeout)
	defer cancel()

	// An error before the timeout means that the device has failed, so done is never closed.
	if err = fence.Wait(ctx); err == nil {
		return nil
	}
	if ctx.Err() == nil {
		return paging.WithPendingIO(deviceError(err), done)
	}

	// Keep waiting in the background, to report when the buffers are no longer in use. A lane has
	// at most one such goroutine, because a device that timed out gets no more batches.
	l.waits.Go(func() {
		if fence.Wait(l.ctx) == nil {
			close(done)
		}
	})

	return paging.WithPendingIO(
		fmt.Errorf("the device did not respond within %v: %w", batchTimeout, paging.ErrUnavailable), done)
}
