package doctor

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/objectstore"
	"github.com/kvtier/kvtier/server/objectstore/bucket"
)

const objectStoreTimeout = 15 * time.Second

// checkObjectStore checks that the prefix can be read, is either empty or kvtier's, and has not gone
// missing. Only then does it write probe objects there.
func checkObjectStore(ctx context.Context, _ *Host, c *config.Config) finding {
	if c.ObjectStore == "" {
		return ok("off")
	}
	b, err := bucket.Open(c.ObjectStore)
	if err != nil {
		return fail("correct object-store", "%v", err)
	}

	checkCtx, cancel := context.WithTimeout(ctx, objectStoreTimeout)
	defer cancel()
	isEmpty, err := objectstore.Check(checkCtx, b, c.ObjectStoreEpoch, c.StoreEpochFile())
	if err != nil {
		return fail("", "%s: %v", c.ObjectStore, err)
	}

	content := "holds a cache (kvtier status shows whether it is this cluster's)"
	if isEmpty {
		content = "is empty"
	}
	concerns := objectstore.Probe(ctx, b, int64(c.ObjectStoreBytes), isEmpty)
	if len(concerns) == 0 {
		return ok("%s %s; probes were written, read, listed and deleted", c.ObjectStore, content)
	}

	verdict := warn
	var problems, fixes []string
	for _, concern := range concerns {
		problems = append(problems, concern.Problem)
		if concern.Fix != "" && !slices.Contains(fixes, concern.Fix) {
			fixes = append(fixes, concern.Fix)
		}
		if concern.IsFatal {
			verdict = fail
		}
	}
	return verdict(strings.Join(fixes, "; "), "%s %s; %s", c.ObjectStore, content, strings.Join(problems, "; "))
}
