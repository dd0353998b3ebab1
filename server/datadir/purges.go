package datadir

import (
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/atomicfile"
)

const purgeFormat = 1

// purgeRecord is the JSON form of PurgeFile.
type purgeRecord struct {
	Format int          `json:"format"`
	Purges []purgeEntry `json:"purges"`
}

type purgeEntry struct {
	Tenant     string `json:"tenant,omitempty"`
	Model      string `json:"model,omitempty"`
	Namespace  string `json:"namespace,omitempty"` // hex
	Generation uint64 `json:"generation"`
}

// ReadPurges returns the saved purges, if any. It returns paging.ErrCorrupt for a damaged file, and
// paging.ErrIncompatible for an unknown format.
func (d *Dir) ReadPurges() (paging.PurgeList, error) {
	if d.path == "" {
		return nil, nil
	}

	var record purgeRecord
	if err := atomicfile.ReadJSON(d.Path(PurgeFile), &record); errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	if record.Format != purgeFormat {
		return nil, fmt.Errorf("%s has format %d, this version reads %d: %w",
			d.Path(PurgeFile), record.Format, purgeFormat, paging.ErrIncompatible)
	}

	var list paging.PurgeList
	for _, e := range record.Purges {
		p := paging.Purge{Selector: paging.Selector{Tenant: e.Tenant, Model: e.Model}, Generation: e.Generation}
		id, err := hex.DecodeString(e.Namespace)
		if err != nil {
			return nil, fmt.Errorf("%s: %w: %w", d.Path(PurgeFile), err, paging.ErrCorrupt)
		}
		copy(p.Namespace[:], id)
		list = append(list, p)
	}
	return list, nil
}

// WritePurges durably replaces the saved purges. Without a directory, it does nothing.
func (d *Dir) WritePurges(list paging.PurgeList) error {
	if d.path == "" {
		return nil
	}

	record := purgeRecord{Format: purgeFormat}
	for _, p := range list {
		e := purgeEntry{Tenant: p.Tenant, Model: p.Model, Generation: p.Generation}
		if p.Namespace != (paging.NamespaceID{}) {
			e.Namespace = p.Namespace.String()
		}
		record.Purges = append(record.Purges, e)
	}
	return atomicfile.WriteJSON(d.Path(PurgeFile), record)
}
