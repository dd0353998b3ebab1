package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"

	"github.com/kvtier/kvtier/paging"
)

// clusterFormat is the version of ClusterFile.
const clusterFormat = 1

// ClusterRecord is the contents of ClusterFile. It lets a node rejoin its cluster after a restart.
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

	var r ClusterRecord
	err := readRecord(dir, ClusterFile, &r)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}

	if r.Format != clusterFormat || r.Cluster == "" {
		return nil, fmt.Errorf("%s has format %d, this version reads %d: %w",
			filepath.Join(dir, ClusterFile), r.Format, clusterFormat, paging.ErrIncompatible)
	}
	return &r, nil
}

// WriteCluster durably replaces the cluster record.
func (d *Dir) WriteCluster(clusterID string, peers []string) error {
	return d.writeRecord(ClusterFile, ClusterRecord{Format: clusterFormat, Cluster: clusterID, Peers: peers})
}
