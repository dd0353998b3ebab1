package objectstore

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"path"
	"strings"

	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/server/objectstore/bucket"
)

const (
	// probeDir starts the name of a directory that holds a probe object. Nodes ignore those.
	probeDir = "kvtier-probe-"

	smallProbeBytes = 1 << 10
)

var errProbeRemains = errors.New("it remains there")

// Probe makes each kind of request that a node makes, with objects of its own, and reviews the store's settings.
// The prefix must have passed Check. Nodes may be using it.
func Probe(ctx context.Context, b bucket.Bucket, budgetBytes int64, isEmpty bool) (concerns []bucket.Concern) {
	// Permissions may differ by directory, and a store or a proxy may limit the size of uploads.
	for _, p := range []struct {
		dir   string
		bytes int64
	}{
		{packsDir, smallProbeBytes}, {purgesDir, smallProbeBytes}, {epochsDir, smallProbeBytes}, {"", smallProbeBytes},
		{packsDir, max(smallProbeBytes, min(maxPackBytes, budgetBytes/minPacks))},
	} {
		err := probeObject(ctx, b, p.dir, p.bytes)
		if errors.Is(err, errProbeRemains) && p.dir != packsDir {
			concerns = append(concerns, bucket.Concern{
				Problem: err.Error(), Fix: "remove the probe; nodes delete only under " + packsDir,
			})
		} else if err != nil {
			problem := strings.ReplaceAll(err.Error(), probeName(), "...")
			concerns = append(concerns, bucket.Concern{Problem: problem, IsFatal: true})
			break
		}
	}

	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	if c := b.OldVersions(ctx); c != nil {
		concerns = append(concerns, *c)
	}
	needs := bucket.Needs{Permanent: []string{markerName, epochsDir, purgesDir}, Bytes: budgetBytes, IsEmpty: isEmpty}
	return append(concerns, b.Review(ctx, needs)...)
}

// takesProbe reports whether a small object can be written beside the packs. All nodes use the same name, so
// probes that cannot be deleted do not pile up.
func (s *Store) takesProbe(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, recordTimeout)
	defer cancel()

	name := packsDir + probeDir + "upload/" + probeName()
	if s.cfg.Bucket.Put(ctx, name, make([]byte, smallProbeBytes)) != nil {
		return false
	}
	_ = s.cfg.Bucket.Delete(ctx, name)
	return true
}

// probeName is as long as a pack's, which some file systems do not allow.
func probeName() string { return path.Base(new(packID).name()) }

// probeObject writes, lists, reads and deletes an object below parent.
func probeObject(ctx context.Context, b bucket.Bucket, parent string, size int64) error {
	dir := parent + probeDir + strings.ToLower(rand.Text()) + "/"
	name, data := dir+probeName(), make([]byte, size)
	_, _ = rand.Read(data)

	useCtx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	err := b.Put(useCtx, name, data)
	if err != nil {
		err = fmt.Errorf("cannot write a probe of %s to %s: %w", units.FormatBytes(size), dir, err)
	} else if err = readProbe(useCtx, b, name, data); err != nil {
		err = fmt.Errorf("cannot read the probe in %s: %w", dir, err)
	} else if err = expectListed(useCtx, b, name, true); err != nil {
		err = fmt.Errorf("cannot list the probe in %s: %w", dir, err)
	}

	// A write that failed or was interrupted may have stored the object.
	ctx, cancel = context.WithTimeout(context.WithoutCancel(ctx), 2*bucket.AttemptTimeout)
	defer cancel()
	deleteErr := b.Delete(ctx, name)
	if err != nil {
		return err
	}
	if deleteErr == nil {
		deleteErr = expectListed(ctx, b, name, false)
	}
	if deleteErr != nil {
		return fmt.Errorf("cannot delete the probe in %s, so %w: %w", dir, errProbeRemains, deleteErr)
	}
	return nil
}

// readProbe checks a range near the end of an object.
func readProbe(ctx context.Context, b bucket.Bucket, name string, data []byte) error {
	const length = smallProbeBytes / 4
	offset := int64(len(data)) - 2*length
	return bucket.Retry(ctx, bucket.AttemptTimeout, func(ctx context.Context) error {
		body, err := b.Get(ctx, name, offset, length)
		if err != nil {
			return err
		}
		defer body.Close()

		got, err := io.ReadAll(io.LimitReader(body, length))
		if err == nil && !bytes.Equal(got, data[offset:][:length]) {
			return errors.New("a range has other bytes than were written; check any proxy in front of the store")
		}
		return err
	})
}

// expectListed checks that a listing reflects a write or a delete at once.
func expectListed(ctx context.Context, b bucket.Bucket, name string, want bool) error {
	isListed := false
	err := b.List(ctx, path.Dir(name)+"/", func(o bucket.Object) bool {
		isListed = o.Name == name
		return !isListed
	})
	if err == nil && isListed != want {
		return errors.New("a listing does not show the change; purges and the size limit need consistent listings")
	}
	return err
}
