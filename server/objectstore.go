package server

import (
	"fmt"

	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/objectstore"
	"github.com/kvtier/kvtier/server/objectstore/bucket"
)

// packIndexDivisor is the fraction of index-memory that the index of the object store may add.
const packIndexDivisor = 4

// openObjectStore prepares the object store, if there is one. It makes no request.
func (t *tierSet) openObjectStore() error {
	c := &t.cfg
	if c.ObjectStore == "" {
		return nil
	}
	open := t.opts.Drivers.Bucket
	if open == nil {
		open = bucket.Open
	}
	b, err := open(c.ObjectStore)
	if err != nil {
		return fmt.Errorf("object-store: %w", err)
	}

	var readKeys func() ([][]byte, error)
	if c.ObjectStoreKey != "" {
		readKeys = func() ([][]byte, error) { return auth.ReadStoreKeys(c.ObjectStoreKey) }
		if _, err := readKeys(); err != nil {
			return fmt.Errorf("object-store-key: %w", err)
		}
	}

	t.store = objectstore.New(objectstore.Config{
		Bucket:       b,
		URL:          c.ObjectStore,
		BudgetBytes:  int64(c.ObjectStoreBytes),
		Epoch:        c.ObjectStoreEpoch,
		ClaimFile:    c.StoreEpochFile(),
		Bandwidth:    int64(c.ObjectStoreBandwidth),
		Requests:     c.ObjectStoreRequests,
		MaxPacks:     int(c.IndexBytes / packIndexDivisor / objectstore.PackIndexBytes),
		PollInterval: c.ObjectStorePoll,
		StallTimeout: c.PeerTimeout,
		Keys:         readKeys,
		Logger:       t.opts.Logger,
	})
	return nil
}

// startObjectStore connects the object store, if there is one, to the rest of the node.
func (s *Server) startObjectStore() {
	if s.tiers.store == nil {
		return
	}

	var stableName string
	if s.cfg.Dir == "" && s.member.ref == nil {
		stableName = s.cfg.NodeName() + "\x00" + s.cfg.Socket
	}

	s.tiers.store.Connect(objectstore.Node{
		ID:          s.identity.Node,
		Hierarchy:   s.tiers.hier,
		Cluster:     s.member.ref,
		StableName:  stableName,
		Purges:      s.purges.List,
		AdoptPurges: s.purges.Adopt,
		Changed:     s.tiers.presence.PacksChanged,
	})
	s.tiers.store.SetLimits(s.tiers.hier.Limits())
	s.workers.Go(func() { s.tiers.store.Run(s.ctx) })
}
