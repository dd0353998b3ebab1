package benchcmd

import (
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"github.com/kvtier/kvtier/bench"
	"github.com/kvtier/kvtier/bench/report"
	"github.com/kvtier/kvtier/cmd/internal/cli"
	"github.com/kvtier/kvtier/tier/policy"
	"github.com/kvtier/kvtier/tier/policy/sim"
)

// simulationFlags holds the flags of "kvtier-bench replay --simulate".
type simulationFlags struct {
	enabled bool
	cfg     bench.SimulateConfig
}

func (s *simulationFlags) bind(flags *pflag.FlagSet) {
	flags.BoolVar(&s.enabled, "simulate", false, "simulate eviction and routing without starting a node")
	flags.IntVar(&s.cfg.Nodes, "nodes", 10, "number of simulated nodes")
	flags.Int64Var(&s.cfg.Capacity, "capacity", 5859, "capacity of each simulated node in `blocks`")
	flags.StringVar(&s.cfg.Policy, "policy", "lru_rev",
		"simulated eviction policy: "+strings.Join(policy.Names(), ", "))
	flags.StringVar(&s.cfg.Route, "route", sim.RouteRandom,
		"simulated request routing: "+strings.Join(sim.Routes(), ", "))
	flags.BoolVar(&s.cfg.NoDirectory, "no-directory", false, "simulate nodes that cannot read from each other")
}

// simulateOnly lists the flags that require --simulate.
var simulateOnly = []string{"nodes", "capacity", "policy", "route", "no-directory"}

// replayOnly lists the flags that conflict with --simulate.
var replayOnly = []string{
	"block-bytes",
	"ram",
	"hbm",
	"nvme",
	"clients",
	"stream",
	"kill-at",
	"durable-every",
	"damage",
}

// validate checks the simulation's flags, and rejects flags that do not apply to the selected mode.
func (s *simulationFlags) validate(flagSet *pflag.FlagSet) error {
	rejected := simulateOnly
	reason := "requires --simulate"
	if s.enabled {
		rejected = replayOnly
		reason = "cannot be used with --simulate"
	}

	for _, name := range rejected {
		if flagSet.Changed(name) {
			return cli.Usagef("--%s %s", name, reason)
		}
	}

	switch c := &s.cfg; {
	case c.Nodes < 1 || c.Nodes > 1024:
		return cli.Usagef("--nodes must be between 1 and 1024")
	case c.Capacity < 1:
		return cli.Usagef("--capacity must be at least 1")
	case !slices.Contains(policy.Names(), c.Policy):
		return cli.Usagef("--policy: %q: want one of %s", c.Policy, strings.Join(policy.Names(), ", "))
	case !slices.Contains(sim.Routes(), c.Route):
		return cli.Usagef("--route: %q: want one of %s", c.Route, strings.Join(sim.Routes(), ", "))
	}
	return nil
}

// run runs the simulation with the trace, request limit, block size and seed of cfg.
func (s *simulationFlags) run(cfg *bench.ReplayConfig) (report.Report, error) {
	trace := cfg.Trace
	if cfg.Requests > 0 && cfg.Requests < len(trace.Requests) {
		truncated := *trace
		truncated.Requests = trace.Requests[:cfg.Requests]
		trace = &truncated
	}
	s.cfg.Trace = trace
	s.cfg.BlockTokens = int64(cfg.BlockTokens)
	s.cfg.Seed = cfg.Seed
	return bench.Simulate(s.cfg)
}
