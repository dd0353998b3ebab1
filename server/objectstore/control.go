package objectstore

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"

	"github.com/zeebo/blake3"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/objectstore/bucket"
)

// This file reads and writes the objects that are not packs: the marker, the epochs and the purges. None
// of them is ever deleted, and the name of each determines its content.

const (
	markerName = "kvtier.json"
	marker     = `{"description":"KV cache of kvtier; see its docs/reference/formats.md","format":1}` + "\n"

	epochsDir   = "epochs/"
	epochFormat = epochsDir + "%d-%s" // epoch, owner
	purgesDir   = "purges/"
	purgeFormat = purgesDir + "%d-%d-%x" // generation, epoch, hash of the content

	maxRecordBytes = 16 << 10
)

// epochName matches the objects that start an epoch, but no unfinished upload or foreign object.
var epochName = regexp.MustCompile(`^` + epochsDir + `[1-9][0-9]*-(cluster|node)-[0-9a-z-]+$`)

// errNotWriter means that the prefix belongs to someone else.
var errNotWriter = errors.New("this node neither reads nor writes it")

// readRecord returns the content of a small object.
func readRecord(ctx context.Context, b bucket.Bucket, name string) ([]byte, error) {
	r, err := b.Get(ctx, name, 0, 0)
	if err != nil {
		return nil, err
	}
	defer r.Close()
	return io.ReadAll(io.LimitReader(r, maxRecordBytes))
}

// Check reports whether a prefix is empty, and fails unless it is either empty or kvtier's. It writes
// nothing.
func Check(ctx context.Context, b bucket.Bucket) (isEmpty bool, _ error) {
	var found string
	content, err := readRecord(ctx, b, markerName)
	if errors.Is(err, paging.ErrNotFound) {
		err = b.List(ctx, "", func(o bucket.Object) bool {
			if name, _ := bucket.CutUploadSuffix(o.Name); name != markerName {
				found = o.Name
			}
			return found == ""
		})
		if err != nil {
			return false, err
		}

		// Another node may have written the marker, and then what was found.
		content, err = readRecord(ctx, b, markerName)
	}

	switch {
	case errors.Is(err, paging.ErrNotFound) && found == "":
		return true, nil
	case errors.Is(err, paging.ErrNotFound):
		return false, fmt.Errorf("the prefix holds %q but no %s, so %w; choose an empty prefix",
			found, markerName, errNotWriter)
	case err != nil:
		return false, err
	case string(content) != marker:
		return false, fmt.Errorf("%s is damaged or has another format, so %w; choose an empty prefix",
			markerName, errNotWriter)
	}
	return false, nil
}

// latestEpoch returns the highest epoch that was started, or 0, and who started it.
func latestEpoch(ctx context.Context, b bucket.Bucket) (latest uint32, owners []string, _ error) {
	err := b.List(ctx, epochsDir, func(o bucket.Object) bool {
		var epoch uint32
		var owner string
		_, err := fmt.Sscanf(o.Name, epochFormat, &epoch, &owner)
		switch {
		case err != nil || !epochName.MatchString(o.Name) || epoch < latest:
		case epoch == latest:
			owners = append(owners, owner)
		default:
			latest, owners = epoch, []string{owner}
		}
		return true
	})
	return latest, owners, err
}

// claimEpoch returns the epoch in which owner writes. It starts the epoch wanted if that is above all others.
//
// Two owners that start the same epoch write different objects, and each lists after writing. At least one
// of them therefore sees the conflict at once, and the other at its next call.
func claimEpoch(ctx context.Context, b bucket.Bucket, owner string, wanted uint32) (uint32, error) {
	isEmpty, err := Check(ctx, b)
	if err == nil && isEmpty {
		err = b.Put(ctx, markerName, []byte(marker))
	}
	if err != nil {
		return 0, err
	}

	latest, owners, err := latestEpoch(ctx, b)
	if err == nil && wanted > latest {
		if err = b.Put(ctx, fmt.Sprintf(epochFormat, wanted, owner), []byte(owner+"\n")); err == nil {
			latest, owners, err = latestEpoch(ctx, b)
		}
	}
	if err == nil && !slices.Equal(owners, []string{owner}) {
		err = fmt.Errorf("epoch %d of the prefix belongs to %q, so %w; to take over, set object-store-epoch to %d",
			latest, owners, errNotWriter, latest+1)
	}
	return latest, err
}

// purgeRecord is the content of an object in purgesDir.
type purgeRecord struct {
	Tenant     string `json:"tenant,omitempty"`
	Model      string `json:"model,omitempty"`
	Namespace  []byte `json:"namespace,omitempty"`
	Generation uint64 `json:"generation"`
}

func purgeName(generation uint64, epoch uint32, content []byte) string {
	sum := blake3.Sum256(content)
	return fmt.Sprintf(purgeFormat, generation, epoch, sum[:16])
}

// purgeLog mirrors the purges that the bucket records. It is not safe for concurrent use.
type purgeLog struct {
	bucket  bucket.Bucket
	records map[string]paging.Purge // by object name
}

// sync records in the bucket those of local that it lacks, and returns all its purges, oldest first.
func (l *purgeLog) sync(ctx context.Context, epoch uint32, local paging.PurgeList) (paging.PurgeList, error) {
	listed := map[string]uint64{} // generations
	err := l.bucket.List(ctx, purgesDir, func(o bucket.Object) bool {
		var generation, writer uint64
		var sum []byte
		_, err := fmt.Sscanf(o.Name, purgeFormat, &generation, &writer, &sum)
		if err == nil && len(sum) == 16 && o.Name == fmt.Sprintf(purgeFormat, generation, writer, sum) {
			listed[o.Name] = generation
		}
		return true
	})
	if err != nil {
		return nil, err
	}

	// A record that cannot be read may select anything, so only a later purge of everything replaces it.
	var all paging.PurgeList
	var readErr error
	for name, generation := range listed {
		if p, err := l.read(ctx, name); err == nil {
			all = append(all, p)
		} else if !local.Includes(paging.Purge{Generation: generation}) {
			readErr = err
		}
	}

	for _, p := range local {
		if all.Includes(p) {
			continue
		}
		if err := l.write(ctx, epoch, p); err != nil {
			return nil, fmt.Errorf("record a purge: %w", err)
		}
		all = append(all, paging.Purge{Selector: p.Selector, Generation: p.Generation})
	}

	slices.SortFunc(all, func(a, b paging.Purge) int {
		return cmp.Or(cmp.Compare(a.Generation, b.Generation), cmp.Compare(a.String(), b.String()))
	})
	return all, readErr
}

func (l *purgeLog) read(ctx context.Context, name string) (p paging.Purge, _ error) {
	if p, ok := l.records[name]; ok {
		return p, nil
	}
	content, err := readRecord(ctx, l.bucket, name)
	if err != nil {
		return p, fmt.Errorf("read %s: %w", name, err)
	}

	var r purgeRecord
	var epoch uint32
	_, _ = fmt.Sscanf(name, purgesDir+"%d-%d", new(uint64), &epoch) // sync has checked the format
	if json.Unmarshal(content, &r) != nil || purgeName(r.Generation, epoch, content) != name {
		return p, fmt.Errorf("%s is damaged; replace it with kvtier purge --all: %w", name, paging.ErrCorrupt)
	}

	p = paging.Purge{Selector: paging.Selector{Tenant: r.Tenant, Model: r.Model}, Generation: r.Generation}
	copy(p.Namespace[:], r.Namespace)
	l.records[name] = p
	return p, nil
}

func (l *purgeLog) write(ctx context.Context, epoch uint32, p paging.Purge) error {
	r := purgeRecord{Tenant: p.Tenant, Model: p.Model, Generation: p.Generation}
	if p.Namespace != (paging.NamespaceID{}) {
		r.Namespace = p.Namespace[:]
	}
	content, err := json.Marshal(r)
	if err != nil {
		return err
	}
	return l.bucket.Put(ctx, purgeName(p.Generation, epoch, content), content)
}
