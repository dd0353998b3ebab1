package runcmd

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/cmd/internal/cli"
	"github.com/kvtier/kvtier/internal/units"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

const (
	sampleInterval = 2 * time.Second
	sampleTimeout  = 5 * time.Second
	indexWait      = 5 * time.Second
)

// usage adds up a node's traffic while the command runs. It takes samples, because a node's counters die with it.
type usage struct {
	socket   string
	isShared bool
	asGiven  bool // no arguments were added to the command

	last      *kvtierv1.GetStatusResponse // the latest successful sample
	err       error                       // of the latest sample
	restarted bool
	totals
}

// totals is the traffic that decides the summary. All but writtenBytes count tokens.
type totals struct {
	requested, hit, evicted, undelivered, writtenBytes uint64
	attached                                           bool // an engine was seen
}

// begin takes the first sample, whose traffic precedes the command. A node is ready before it has read its
// disks' indexes, so begin gives it a moment for that, lest a quick command miss what the last run stored.
func (u *usage) begin(ctx context.Context) error {
	waitUntil(ctx, indexWait, func() bool {
		u.sample(ctx)
		isLoading := func(t *kvtierv1.TierStatus) bool { return t.GetLoadedFraction() < 1 }
		return u.err != nil || !slices.ContainsFunc(u.last.GetTiers(), isLoading)
	})
	u.totals = totals{}
	return u.err
}

// watch takes samples in the background. u must not be used until stop, which takes the last one, has returned.
func (u *usage) watch(ctx context.Context) (stop func()) {
	stopping, stopped := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(stopped)
		for isLast := false; !isLast; u.sample(ctx) {
			select {
			case <-time.After(sampleInterval):
			case <-stopping:
				isLast = true
			}
		}
	}()
	return func() {
		close(stopping)
		<-stopped
	}
}

// sample connects anew each time, so that a restarted node is reached without a backoff.
func (u *usage) sample(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, sampleTimeout)
	defer cancel()
	a, err := admin.Open(client.Config{Socket: u.socket, Engine: "kvtier", EngineVersion: cli.Version})
	if u.err = err; err != nil {
		return
	}
	defer a.Close() //nolint:errcheck // nothing to flush

	status, err := a.Status(ctx)
	if u.err = err; err == nil {
		u.add(status)
	}
}

// add counts the traffic since the previous sample.
func (u *usage) add(status *kvtierv1.GetStatusResponse) {
	now, before := status.GetUsage(), u.last.GetUsage()
	if u.last != nil && !status.GetStarted().AsTime().Equal(u.last.GetStarted().AsTime()) {
		u.restarted, before = true, nil
	}
	u.last = status

	u.requested += now.GetRequestedTokens() - before.GetRequestedTokens()
	u.hit += hitTokens(now) - hitTokens(before)
	u.evicted += now.GetEvictedTokens() - before.GetEvictedTokens()
	u.writtenBytes += now.GetWrittenBytes() - before.GetWrittenBytes()
	for _, reason := range []string{"timeout", "too_slow", "no_space", "over_quota", "corrupt", "io_error"} {
		u.undelivered += now.GetMissedTokens()[reason] - before.GetMissedTokens()[reason]
	}
	u.attached = u.attached || status.GetAttachments() > 0
}

func hitTokens(u *kvtierv1.CacheUsage) uint64 {
	return u.GetHbmHitTokens() + u.GetRamHitTokens() + u.GetNvmeHitTokens() + u.GetPeerHitTokens() +
		u.GetStoreHitTokens()
}

// summary returns one line with the tokens served from the cache, or the likely cause of none.
func (u *usage) summary() string {
	if _, err := os.Stat(u.socket); u.last == nil && u.isShared && err != nil {
		return fmt.Sprintf("no tokens were served from the cache: no node runs at %s; start it with kvtier serve, "+
			"or drop --socket and KVTIER_SOCKET for a private one", shellJoin(u.socket))
	}
	if u.last == nil {
		return fmt.Sprintf("cannot count the tokens served from the cache; see kvtier status --socket %s",
			shellJoin(u.socket))
	}

	line := "no tokens were served from the cache: " + u.likelyCause()
	if u.hit > 0 {
		line = fmt.Sprintf("%d tokens were served from the cache, of %d looked up", u.hit, u.requested)
	}
	if u.isShared {
		line += " (counting all engines of this node)"
	}
	if u.restarted || u.err != nil {
		line += "; the node restarted or was down, so the count may be too low"
	}
	return line
}

// likelyCause explains why there was no hit.
func (u *usage) likelyCause() string {
	const help = "; see docs/troubleshooting.md#i-get-no-hits"
	for _, warning := range u.last.GetWarnings() {
		if strings.Contains(warning, "no benefit from the cache") { // the node's own diagnosis
			return warning
		}
	}

	isIdle := u.requested == 0 && u.writtenBytes == 0
	switch {
	case isIdle && !u.attached && u.asGiven:
		return "no engine used the node; if the command wraps one, give it the arguments that " +
			"kvtier run --dry-run prints for that engine" + help
	case isIdle && !u.attached:
		return `no engine used the node; look for "kvtier" in the engine's log` + help
	case isIdle:
		return "the engine connected, but had no prompt of at least one block"
	case u.undelivered > 0:
		return "stored pages could not be loaded in time, or at all" + help
	case u.evicted > 0:
		return "the pages were evicted before their reuse; raise --ram or --nvme"
	case u.writtenBytes == 0:
		return "the engine stored nothing; check its kv_role and its log" + help
	}
	return fmt.Sprintf("the prompts were new for this model and these settings, and %s were stored",
		units.FormatBytes(int64(u.writtenBytes)))
}
