//go:build e2e

package sessions

import "time"

// scenario is a cluster with its balancer, and what happens to it at the start of the window.
type scenario struct {
	name          string
	hasLargeDisks bool
	isRoundRobin  bool // the servers take turns; otherwise the proxy asks /route
	isSkewed      bool // in the warm-up, every second conversation is sent to the first server
	hasSpare      bool // a fourth server is stopped before the warm-up

	// event is what the operator does, and must end within lasts. Both are optional.
	event func(*fleet, handling)
	lasts time.Duration

	handlings []handling
}

// handling is a way to run a scenario.
type handling struct {
	name string

	// Without sessions, nothing has an owner. /route then chooses by rendezvous hashing of the conversation's name,
	// and so is a consistent hash that learns of every change at once. Blocks are still pooled.
	opensSessions bool

	drains     bool // before a server stops
	rebalances bool // at the end of the event
}

var (
	noIDs   = handling{name: "no-ids"}
	withIDs = handling{name: "ids", opensSessions: true}

	hashing           = handling{name: "hash"}
	doingNothing      = handling{name: "nothing", opensSessions: true}
	rebalancing       = handling{name: "rebalance", opensSessions: true, rebalances: true}
	draining          = handling{name: "drain", opensSessions: true, drains: true}
	drainAndRebalance = handling{name: "drain-rebalance", opensSessions: true, drains: true, rebalances: true}
)

const (
	servers = 3

	diskPerRAM = 27 // as on the reference server; such disks do not fill

	commandTime     = 15 * time.Second // is allowed for a drain or a rebalance
	downtime        = 15 * time.Second // of a restart
	restartInterval = 40 * time.Second
)

var (
	roundRobin = scenario{name: "round-robin", isRoundRobin: true, handlings: []handling{noIDs, withIDs}}
	largeDisks = scenario{
		name: "large-disks", isRoundRobin: true, hasLargeDisks: true,
		handlings: []handling{noIDs, withIDs},
	}
)

var scenarios = []scenario{
	roundRobin,
	largeDisks,
	{
		name: "hot-spot", isSkewed: true, event: rebalanceIfAsked, lasts: commandTime,
		handlings: []handling{hashing, doingNothing, rebalancing},
	},
	{
		name: "scale-out", hasSpare: true, event: scaleOut, lasts: engineStartup + commandTime,
		handlings: []handling{hashing, doingNothing, rebalancing},
	},
	{
		name: "rolling-restart", event: restartInTurn, lasts: servers*restartInterval + commandTime,
		handlings: []handling{hashing, doingNothing, draining, drainAndRebalance},
	},
	{
		name: "scale-in", event: scaleIn, lasts: commandTime,
		handlings: []handling{hashing, doingNothing, draining},
	},
}

func rebalanceIfAsked(f *fleet, h handling) {
	if h.rebalances {
		f.rebalance()
	}
}

func scaleOut(f *fleet, h handling) {
	f.Nodes[servers].start()
	rebalanceIfAsked(f, h)
}

// restartInTurn follows the runbook for upgrades. Each server loses its engine's cache and its node's.
func restartInTurn(f *fleet, h handling) {
	for _, s := range f.Nodes {
		next := time.Now().Add(restartInterval)
		if h.drains {
			s.drain()
		}
		s.stop()
		time.Sleep(downtime)
		s.start()
		if h.drains {
			s.undrain()
		}
		time.Sleep(time.Until(next))
	}
	rebalanceIfAsked(f, h)
}

func scaleIn(f *fleet, h handling) {
	last := f.Nodes[servers-1]
	if h.drains {
		last.drain()
	}
	last.stop()
}
