package doctor

import (
	"context"

	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/objectstore"
	"github.com/kvtier/kvtier/server/objectstore/bucket"
)

// checkObjectStoreKey checks that the key file, or its absence, fits the prefix. It writes nothing.
func checkObjectStoreKey(ctx context.Context, _ *Host, c *config.Config) finding {
	if c.ObjectStore == "" {
		return ok("off")
	}
	b, err := bucket.Open(c.ObjectStore)
	if err != nil {
		return fail("correct object-store", "%v", err)
	}

	var keys [][]byte
	if c.ObjectStoreKey != "" {
		if keys, err = auth.ReadStoreKeys(c.ObjectStoreKey); err != nil {
			return fail("correct object-store-key", "%v", err)
		}
	}

	ctx, cancel := context.WithTimeout(ctx, objectStoreTimeout)
	defer cancel()
	switch report, err := objectstore.CheckKeys(ctx, b, keys); {
	case err != nil:
		return fail("", "%v", err)
	case len(keys) == 0:
		return ok("none; pages are stored as plaintext")
	case report.Unreadable != nil:
		return warn("restore its key, or run kvtier purge --all unless you have since", "%v", report.Unreadable)
	case report.UnderOtherKeys > 0:
		return warn("keep the other keys until all nodes have run with this file",
			"a rotation is unfinished; records under other keys than the first: %d", report.UnderOtherKeys)
	}
	return ok("the first key fits the prefix, and no purge record needs another")
}
