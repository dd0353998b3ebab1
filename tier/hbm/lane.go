package hbm

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/paging"
)

// This file runs batches of page transfers on a device stream. It queues only copies, because a
// kernel in the node's context would interrupt the engines' kernels. The device can only copy
// directly to and from host memory that is registered with it. Other host memory goes through the
// lane's bounce buffer, one chunk at a time.

const (
	// bounceBufferBytes is the size of the registered buffer used for unregistered host memory.
	bounceBufferBytes = 4 << 20
	// batchTimeout bounds one batch. The largest batch takes about a second on a slow bus.
	batchTimeout = 30 * time.Second
)

// pageTransfer is the transfer of one page into an HBM slot or out of it.
type pageTransfer struct {
	slot     gpu.Addr
	host     []byte
	toDevice bool
}

// asCopy returns the copy of n bytes between slot and host, in the transfer's direction.
func (t pageTransfer) asCopy(slot, host gpu.Addr, n int) gpu.Copy {
	if t.toDevice {
		return gpu.Copy{Dst: slot, Src: host, Bytes: int64(n)}
	}
	return gpu.Copy{Dst: host, Src: slot, Bytes: int64(n)}
}

// lane is a device stream with its bounce buffer. It is not safe for concurrent use.
type lane struct {
	stream gpu.Stream
	host   []byte  // the bounce buffer
	bounce gpu.Mem // the registration of host

	ctx    context.Context // cancelled by close
	cancel context.CancelFunc
	waits  sync.WaitGroup // goroutines that wait for a batch that timed out
}

// newLane creates a stream on dev and allocates its bounce buffer.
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

	l.host, err = syscall.Mmap(-1, 0, bounceBufferBytes, syscall.PROT_READ|syscall.PROT_WRITE,
		syscall.MAP_PRIVATE|syscall.MAP_ANON)
	if err != nil {
		return nil, fmt.Errorf("%w: allocate bounce buffer: %w", gpu.ErrNoMemory, err)
	}

	if l.bounce, err = dev.Register(l.host); err != nil {
		return nil, err
	}
	return l, nil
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
	if l.stream != nil {
		errs = append(errs, l.stream.Close())
	}
	return errors.Join(errs...)
}

// addrResolver returns the device address of registered host memory.
type addrResolver func(b []byte) (gpu.Addr, bool)

// run transfers items and waits for them. An error applies to all of them.
func (l *lane) run(resolve addrResolver, items []pageTransfer) error {
	var batch []gpu.Copy
	for _, item := range items {
		// Registered memory joins the batch. Other memory is copied now, through the bounce buffer.
		if at, ok := resolve(item.host); ok {
			batch = append(batch, item.asCopy(item.slot, at, len(item.host)))
		} else if err := l.copyBounced(item); err != nil {
			return err
		}
	}

	for part := range slices.Chunk(batch, gpu.MaxBatch) {
		if err := l.stream.Copy(part); err != nil {
			return deviceError(err)
		}
	}
	return l.sync()
}

// copyBounced transfers a page of unregistered host memory through the bounce buffer.
func (l *lane) copyBounced(item pageTransfer) error {
	slot := item.slot
	for chunk := range slices.Chunk(item.host, bounceBufferBytes) {
		if item.toDevice {
			copy(l.host, chunk)
		}
		if err := l.stream.Copy([]gpu.Copy{item.asCopy(slot, l.bounce.Addr(), len(chunk))}); err != nil {
			return deviceError(err)
		}
		if err := l.sync(); err != nil {
			return err
		}
		if !item.toDevice {
			copy(chunk, l.host)
		}
		slot += gpu.Addr(len(chunk))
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
