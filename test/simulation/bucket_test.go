//go:build simulation

package simulation

import (
	"bytes"
	"context"
	"errors"
	"io"
	"maps"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/objectstore/bucket"
)

const maxBucketLatency = 20 * time.Millisecond

var (
	errBucketDenies = errors.New("access denied")
	errBucketHangs  = errors.New("no answer")
)

// memoryBucket is the object store. The driver for directories cannot serve, because files carry the real time.
type memoryBucket struct {
	objects map[string]object
	failure error // what requests meet now, or nil
}

type object struct {
	data     []byte
	modified time.Time
}

// bucketClient is one process's access to the bucket. It implements bucket.Bucket.
type bucketClient struct {
	*memoryBucket
	sockets *sockets
}

// attempt makes one request. As with S3, an interrupted request may still have taken effect.
func (c bucketClient) attempt(ctx context.Context, apply func()) error {
	if err := sleep(ctx, rand.N(maxBucketLatency)); err != nil {
		return err
	}
	for errors.Is(c.failure, errBucketHangs) {
		if err := sleep(ctx, pollInterval); err != nil {
			return err
		}
	}
	if c.sockets.isClosed {
		return net.ErrClosed
	}

	isReplyLost := errors.Is(c.failure, bucket.ErrInterrupted) && oneIn(2)
	if c.failure == nil || isReplyLost {
		apply()
	}
	return c.failure
}

func (c bucketClient) request(ctx context.Context, apply func()) error {
	return bucket.Retry(ctx, bucket.AttemptTimeout, func(ctx context.Context) error { return c.attempt(ctx, apply) })
}

func (c bucketClient) Get(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	var found object
	var exists bool
	if err := c.attempt(ctx, func() { found, exists = c.objects[name] }); err != nil {
		return nil, err
	}
	if !exists {
		return nil, paging.ErrNotFound
	}
	if length == 0 {
		length = int64(len(found.data))
	}
	return io.NopCloser(io.NewSectionReader(bytes.NewReader(found.data), offset, length)), nil
}

func (c bucketClient) Put(ctx context.Context, name string, data []byte) error {
	return c.request(ctx, func() { c.objects[name] = object{bytes.Clone(data), time.Now()} })
}

func (c bucketClient) Delete(ctx context.Context, name string) error {
	return c.request(ctx, func() { delete(c.objects, name) })
}

func (c bucketClient) List(ctx context.Context, dir string, visit func(bucket.Object) bool) error {
	var listed map[string]object
	if err := c.request(ctx, func() { listed = maps.Clone(c.objects) }); err != nil {
		return err
	}
	for _, name := range slices.Sorted(maps.Keys(listed)) {
		if !strings.HasPrefix(name, dir) {
			continue
		}
		entry := bucket.Object{Name: name, Bytes: int64(len(listed[name].data)), Modified: listed[name].modified}
		if wantsMore := visit(entry); !wantsMore {
			break
		}
	}
	return nil
}

func (bucketClient) OldVersions(context.Context) *bucket.Concern           { return nil }
func (bucketClient) Review(context.Context, bucket.Needs) []bucket.Concern { return nil }
