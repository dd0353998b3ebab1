package config

import (
	"fmt"
	"time"

	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/server/objectstore/bucket"
	"github.com/kvtier/kvtier/tier"
)

const (
	defaultObjectStoreBandwidth = 100 << 20
	defaultObjectStoreRequests  = 16
	defaultObjectStorePoll      = 10 * time.Second

	minObjectStoreBytes    = 1 << 20
	maxObjectStoreRequests = 256
	minObjectStorePoll     = 10 * time.Millisecond
	maxObjectStorePoll     = time.Hour
)

// UploadPolicy returns the blocks that the node uploads to its object store.
func (c *Config) UploadPolicy() tier.UploadPolicy {
	switch {
	case c.ObjectStore == "":
	case c.ObjectStoreUpload == "reused":
		return tier.UploadReused
	case c.ObjectStoreUpload == "written":
		return tier.UploadWritten
	}
	return tier.UploadNone
}

func (c *Config) validateObjectStore(p *problems) {
	if c.ObjectStore == "" {
		return
	}

	if _, err := bucket.Open(c.ObjectStore); err != nil {
		*p = append(*p, fmt.Errorf("object-store: %w", err))
	}
	if c.ObjectStoreBytes < minObjectStoreBytes {
		p.add("object-store-size", "object-store needs a size limit of at least %s",
			units.FormatBytes(minObjectStoreBytes))
	}
	if c.UploadPolicy() == tier.UploadNone {
		p.add("object-store-upload", "%q, want reused or written", c.ObjectStoreUpload)
	}
	if c.ObjectStoreBandwidth < 0 {
		p.add("object-store-bandwidth", "must not be negative")
	}
	if c.ObjectStoreRequests < 1 || c.ObjectStoreRequests > maxObjectStoreRequests {
		p.add("object-store-requests", "%d, want 1 to %d", c.ObjectStoreRequests, maxObjectStoreRequests)
	}
	if c.ObjectStorePoll < minObjectStorePoll || c.ObjectStorePoll > maxObjectStorePoll {
		p.add("object-store-poll", "%v, want %v to %v", c.ObjectStorePoll, minObjectStorePoll, maxObjectStorePoll)
	}
}
