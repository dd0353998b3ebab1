package datadir

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/kvtier/kvtier/paging"
)

const clusterFormat = 1

// ClusterRecord is the contents of ClusterFile.
type ClusterRecord struct {
	Format  int      `json:"format"`
	Cluster string   `json:"cluster"` // cluster ID
	Peers   []string `json:"peers"`   // last known peer addresses
}

// ReadCluster returns the cluster record in dir, or nil if there is none. It needs no lock.
func ReadCluster(dir string) (*ClusterRecord, error) {
	if dir == "" {
		return nil, nil
	}

	path := filepath.Join(dir, ClusterFile)
	b, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}

	var r ClusterRecord
	if err := json.Unmarshal(b, &r); err != nil {
		return nil, fmt.Errorf("%s is corrupt (%w); restore it or use an empty directory: %w",
			path, err, paging.ErrIncompatible)
	}

	if r.Format != clusterFormat || r.Cluster == "" {
		return nil, fmt.Errorf("%s has format %d, this version reads %d: %w",
			path, r.Format, clusterFormat, paging.ErrIncompatible)
	}
	return &r, nil
}

// WriteCluster durably replaces the cluster record.
func (d *Dir) WriteCluster(clusterID string, peers []string) error {
	return d.writeJSON(ClusterFile, ClusterRecord{Format: clusterFormat, Cluster: clusterID, Peers: peers})
}
