package main

import (
	"context"
	"os"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"time"
)

const (
	defaultGCPercent = 100
	minGCPercent     = 10
	minGCHeadroom    = 24 << 20
	gcTuneInterval   = 250 * time.Millisecond
)

// tuneGC keeps the garbage collector's headroom (the heap growth allowed between collections) small
// until ctx ends, unless GOGC is set.
//
// By default the heap doubles between collections. A large heap here is mostly the block index,
// which has no pointers and costs almost nothing to mark, so doubling it would waste memory and
// save no CPU.
func tuneGC(ctx context.Context) {
	if os.Getenv("GOGC") != "" {
		return
	}

	tick := time.NewTicker(gcTuneInterval)
	defer tick.Stop()

	samples := []metrics.Sample{{Name: "/gc/heap/live:bytes"}, {Name: "/gc/scan/heap:bytes"}}
	for current := defaultGCPercent; ; {
		select {
		case <-tick.C:
		case <-ctx.Done():
			return
		}

		// Setting the target briefly stops the world, so ignore changes of up to 20%.
		metrics.Read(samples)
		target := gcPercent(samples[0].Value.Uint64(), samples[1].Value.Uint64())
		if 5*max(target, current) > 6*min(target, current) {
			debug.SetGCPercent(target)
			current = target
		}
	}
}

// gcPercent returns the GOGC value that makes the headroom proportional to the cost of a
// collection. That cost depends on the scannable bytes, those that contain pointers. They are
// halved because up to half of them are garbage.
func gcPercent(liveBytes, scannableBytes uint64) int {
	headroom := max(minGCHeadroom, scannableBytes/2)
	return int(min(max(100*headroom/max(liveBytes, 1), minGCPercent), defaultGCPercent))
}

const (
	loadingMaxProcs  = 8           // GOMAXPROCS while pages are being loaded
	loadIdleInterval = time.Minute // time after the last load until the default is restored
)

// tuneMaxProcs gives the Go scheduler spare threads on a small machine while pages are being loaded
// from disk or from peers, unless GOMAXPROCS is set. It runs until ctx ends.
//
// While all its threads are busy, as during a long load, the scheduler polls the network only every
// 10 ms, and other engines' calls wait long enough to time out. At other times the spare threads only
// cause context switches, which slow a RAM hit by about a fifth on two cores.
func tuneMaxProcs(ctx context.Context, loadStarted <-chan struct{}) {
	if os.Getenv("GOMAXPROCS") != "" || runtime.GOMAXPROCS(0) >= loadingMaxProcs {
		return
	}
	defer runtime.SetDefaultGOMAXPROCS()

	idle := time.NewTimer(loadIdleInterval)
	defer idle.Stop()
	for {
		select {
		case <-loadStarted:
			runtime.GOMAXPROCS(loadingMaxProcs) // cheap if the value does not change
			idle.Reset(loadIdleInterval)
		case <-idle.C:
			runtime.SetDefaultGOMAXPROCS()
		case <-ctx.Done():
			return
		}
	}
}
