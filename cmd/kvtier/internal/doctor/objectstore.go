package doctor

import (
	"context"
	"time"

	"github.com/kvtier/kvtier/server/node/config"
	"github.com/kvtier/kvtier/server/objectstore"
	"github.com/kvtier/kvtier/server/objectstore/bucket"
)

const objectStoreTimeout = 15 * time.Second

// checkObjectStore checks that the prefix can be read, is either empty or kvtier's, and has not gone
// missing. It writes nothing.
func checkObjectStore(ctx context.Context, _ *Host, c *config.Config) finding {
	if c.ObjectStore == "" {
		return ok("off")
	}
	b, err := bucket.Open(c.ObjectStore)
	if err != nil {
		return fail("correct object-store", "%v", err)
	}

	ctx, cancel := context.WithTimeout(ctx, objectStoreTimeout)
	defer cancel()
	switch isEmpty, err := objectstore.Check(ctx, b, c.ObjectStoreEpoch, c.StoreEpochFile()); {
	case err != nil:
		return fail("", "%s: %v", c.ObjectStore, err)
	case isEmpty:
		return ok("%s is empty", c.ObjectStore)
	}
	return ok("%s holds a cache; kvtier status shows whether it is this cluster's", c.ObjectStore)
}
