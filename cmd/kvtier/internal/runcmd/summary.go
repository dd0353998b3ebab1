package runcmd

import (
	"context"
	"fmt"
	"net"
	"slices"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// sampleTimeout limits each call of a sample, and its wait for the disks.
const sampleTimeout = 5 * time.Second

// sample is a node's state before or after the command. It is empty if the node did not answer.
type sample struct {
	status *kvtierv1.GetStatusResponse
	stored []string // the IDs of the namespaces that have blocks
}

// takeSample reads the state of the node at socket.
func takeSample(ctx context.Context, socket string) (s sample, err error) {
	// gRPC would bury the cause of a failure in its own error.
	conn, err := new(net.Dialer).DialContext(ctx, "unix", socket)
	if err != nil {
		return s, err
	}
	_ = conn.Close()
	a, err := admin.Open(client.Config{Socket: socket, CallTimeout: sampleTimeout})
	if err != nil {
		return s, err
	}
	defer a.Close() //nolint:errcheck // nothing to flush

	// A node is ready before it has read its disks' indexes, so a quick command could miss what the last run stored.
	waitUntil(ctx, sampleTimeout, func() bool {
		s.status, err = a.Status(ctx)
		isLoading := func(t *kvtierv1.TierStatus) bool { return t.GetLoadedFraction() < 1 }
		return !slices.ContainsFunc(s.status.GetTiers(), isLoading)
	})
	if err != nil {
		return s, err
	}

	list, _ := a.Namespaces(ctx, paging.Selector{}) // without it, the summary is only less specific
	for _, ns := range list.GetNamespaces() {
		if ns.GetUsage().GetBlocks() > 0 {
			s.stored = append(s.stored, string(ns.GetNamespaceId()))
		}
	}
	return s, nil
}

// summary returns the tokens served from the cache between two samples, or the likely cause of none. asGiven
// means that no arguments were added to the command.
func summary(before, after sample, asGiven bool) string {
	was, now := before.status.GetUsage(), after.status.GetUsage()
	if before.status != nil && !before.status.GetStarted().AsTime().Equal(after.status.GetStarted().AsTime()) {
		return fmt.Sprintf("%d tokens were served from the cache since the node restarted, of %d looked up; "+
			"the earlier count is lost", hitTokens(now), now.GetRequestedTokens())
	}

	requested := now.GetRequestedTokens() - was.GetRequestedTokens()
	if hit := hitTokens(now) - hitTokens(was); hit > 0 {
		return fmt.Sprintf("%d tokens were served from the cache, of %d looked up", hit, requested)
	}
	if transferred := now.GetTransferredTokens() - was.GetTransferredTokens(); transferred > 0 {
		return fmt.Sprintf("%d tokens were transferred from prefill engines", transferred)
	}
	return "no tokens were served from the cache: " + likelyCause(before, after, asGiven)
}

func hitTokens(u *kvtierv1.CacheUsage) uint64 {
	return u.GetHbmHitTokens() + u.GetRamHitTokens() + u.GetNvmeHitTokens() + u.GetPeerHitTokens() +
		u.GetStoreHitTokens()
}

// hasTraffic reports whether an engine has looked up or stored a block between two samples.
func hasTraffic(before, after sample) bool {
	was, now := before.status.GetUsage(), after.status.GetUsage()
	return now.GetRequestedTokens() != was.GetRequestedTokens() ||
		now.GetTransferredTokens() != was.GetTransferredTokens() ||
		now.GetWrittenBytes() != was.GetWrittenBytes()
}

// likelyCause explains why there was no hit. The node's own diagnosis needs many calls, which a short run lacks.
func likelyCause(before, after sample, asGiven bool) string {
	const help = "; see docs/troubleshooting.md#i-get-no-hits"
	was, now := before.status.GetUsage(), after.status.GetUsage()
	requested := now.GetRequestedTokens() - was.GetRequestedTokens()
	unknown := now.GetNewTokens() - was.GetNewTokens()
	evicted := now.GetEvictedTokens() - was.GetEvictedTokens()
	written := now.GetWrittenBytes() - was.GetWrittenBytes()

	isNew := func(namespace string) bool { return !slices.Contains(before.stored, namespace) }

	// Engines whose layouts differ still hit their own pages.
	explainsMisses := func(d *kvtierv1.Diagnosis) bool { return d.GetCause() != kvtierv1.Cause_CAUSE_LAYOUT_MISMATCH }
	hasEvicted := func(t *kvtierv1.TierStatus) bool { return t.GetEvictedBlocks() > 0 }
	switch diagnosis := slices.IndexFunc(after.status.GetDiagnoses(), explainsMisses); {
	case len(before.stored) > 0 && slices.ContainsFunc(after.stored, isNew):
		return "the earlier pages are of another model or of other engine settings, such as --block-size, " +
			"--dtype or the TP size; see docs/troubleshooting.md#engines-do-not-share"
	case diagnosis >= 0:
		return after.status.GetDiagnoses()[diagnosis].GetText()
	case !hasTraffic(before, after) && asGiven:
		return "no engine looked up a whole block; if the command wraps one, give it the arguments that " +
			"kvtier run --dry-run prints for that engine" + help
	case !hasTraffic(before, after):
		return `the engine had no prompt of a whole block, or did not connect; look for "kvtier" in its log` + help
	case requested > unknown+evicted:
		return "stored pages could not be loaded in time, or at all" + help
	case evicted > 0:
		return "the pages were evicted before their reuse; raise --ram or --nvme"
	case written == 0:
		return "the engine stored nothing; check its kv_role and its log" + help
	case slices.ContainsFunc(after.status.GetTiers(), hasEvicted): // not every eviction is remembered
		return "the node is full, and has no record of the prompts" + help
	}
	return fmt.Sprintf("the prompts were new for this model and these settings, and %s were stored",
		units.FormatBytes(int64(written)))
}
