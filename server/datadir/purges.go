package datadir

import (
	"cmp"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"

	"github.com/kvtier/kvtier/internal/atomicfile"
	"github.com/kvtier/kvtier/paging"
)

const purgeFormat = 1

// purgeRecord is the JSON form of PurgeFile.
type purgeRecord struct {
	Format int          `json:"format"`
	Purges []purgeEntry `json:"purges"`
}

// purgeEntry is the JSON form of one paging.Purge.
type purgeEntry struct {
	Tenant     string `json:"tenant,omitempty"`
	Model      string `json:"model,omitempty"`
	Namespace  string `json:"namespace,omitempty"` // hex
	Generation uint64 `json:"generation"`
	AdoptedAs  uint64 `json:"adopted_as,omitempty"`
	Standalone bool   `json:"standalone,omitempty"`
}

// LoadPurges returns the saved list of purges (invalidations of cached pages), if any. The list is
// stored twice, and LoadPurges repairs a damaged copy from the other one. Without the list, a disk
// that was offline during a purge would serve the purged pages again.
//
// It returns paging.ErrCorrupt if no copy is intact, and paging.ErrIncompatible for an unknown format.
func (d *Dir) LoadPurges(log *slog.Logger) (paging.PurgeList, error) {
	if d.path == "" {
		return nil, nil
	}

	list, err := readPurges(d.Path(PurgeFile))
	second, secondErr := readPurges(d.Path(PurgeFile + copySuffix))
	missing := errors.Is(err, fs.ErrNotExist)
	switch {
	case err == nil && secondErr == nil:
		return list, nil
	case err == nil: // only the second copy is damaged
	case !missing && !errors.Is(err, paging.ErrCorrupt): // an I/O error or an unknown format
		return nil, err
	case secondErr == nil: // only the first copy is damaged
		list = second
	case !missing: // the first copy is corrupt and the second is unusable
		return nil, err
	case errors.Is(secondErr, fs.ErrNotExist): // nothing was ever purged
		return nil, nil
	default: // the first copy is missing and the second is unusable
		return nil, secondErr
	}

	// One copy is intact, so a failed repair does not stop the node.
	log.Warn("one copy of the list of purges is damaged; rewriting it", "damage", cmp.Or(err, secondErr))
	if err := d.WritePurges(list); err != nil {
		log.Error("cannot repair the list of purges; using its intact copy", "error", err)
	}
	return list, nil
}

// readPurges reads one copy of PurgeFile.
func readPurges(path string) (paging.PurgeList, error) {
	var record purgeRecord
	if err := atomicfile.ReadJSON(path, &record); err != nil {
		return nil, err
	}
	if record.Format != purgeFormat {
		return nil, fmt.Errorf("%s has format %d, this version reads %d: %w",
			path, record.Format, purgeFormat, paging.ErrIncompatible)
	}

	var list paging.PurgeList
	for _, e := range record.Purges {
		p := paging.Purge{Selector: paging.Selector{Tenant: e.Tenant, Model: e.Model}, Generation: e.Generation}
		p.AdoptedAs, p.Standalone = e.AdoptedAs, e.Standalone
		id, err := hex.DecodeString(e.Namespace)
		if err != nil {
			return nil, fmt.Errorf("%s: %w: %w", path, err, paging.ErrCorrupt)
		}
		copy(p.Namespace[:], id)
		list = append(list, p)
	}
	return list, nil
}

// WritePurges durably replaces both copies of the saved purges. Without a directory, it does nothing.
func (d *Dir) WritePurges(list paging.PurgeList) error {
	if d.path == "" {
		return nil
	}

	record := purgeRecord{Format: purgeFormat}
	for _, p := range list {
		e := purgeEntry{
			Tenant: p.Tenant, Model: p.Model, Generation: p.Generation,
			AdoptedAs: p.AdoptedAs, Standalone: p.Standalone,
		}
		if p.Namespace != (paging.NamespaceID{}) {
			e.Namespace = p.Namespace.String()
		}
		record.Purges = append(record.Purges, e)
	}
	return d.writeRecord(PurgeFile, record)
}
