package drain

import (
	"encoding/binary"
	"hash/fnv"
	"slices"

	"github.com/kvtier/kvtier/internal/ids"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/sessions/placement"
)

// Sessions often share a prefix, for example after a fork. So that the planner counts those blocks
// once, each node reports its shared runs: stretches of consecutive blocks that the same sessions
// have in common. The runs form a prefix tree. encodeShared builds a node's report, and applyShared
// merges the reports into the planner's input.

// These limits keep a node's report of shared blocks within one message. Blocks beyond them are
// counted once per session.
const (
	maxSharedRuns      = 8192
	maxSharingSessions = 32768 // sessions
	maxSharedDepth     = 64    // runs per session
)

// sessionHash identifies a session in a report, in less space than its name.
func sessionHash(fullName string) uint64 {
	h := fnv.New64a()
	_, _ = h.Write([]byte(fullName))
	return h.Sum64()
}

// encodeShared lists the block runs that local sessions share.
func encodeShared(c *placement.Chains) (out []*kvtierv1.SharedRun) {
	sessions := 0
	for _, shared := range c.Shared(maxSharedRuns) {
		tip := cluster.ClaimKey(shared.Tip.Namespace, shared.Tip.Hash)
		run := &kvtierv1.SharedRun{
			Before:       uint32(shared.Parent + 1),
			Tip:          binary.LittleEndian.Uint64(tip[:]),
			HbmBytes:     uint64(shared.Bytes[placement.HBM]),
			RamBytes:     uint64(shared.Bytes[placement.RAM]),
			NvmeBytes:    uint64(shared.Bytes[placement.NVMe]),
			SpilledBytes: uint64(shared.Bytes[placement.Spilled]),
		}

		for _, fullName := range shared.Sessions {
			sessions++
			if sessions <= maxSharingSessions {
				run.Sessions = append(run.Sessions, sessionHash(fullName))
			}
		}
		out = append(out, run)
	}
	return out
}

// sharedRun identifies a run across nodes.
type sharedRun struct {
	parent int32  // parent's index in Usage.Shared, or -1
	tip    uint64 // identifies the run's last block
	bytes  int64
}

// applyShared adds the nodes' shared runs to usage and subtracts them from each session's own bytes.
func applyShared(usage *placement.Usage, reports map[ids.NodeID][]*kvtierv1.SharedRun) {
	// Reports name sessions by a hash of their name.
	sessions := make(map[uint64]*placement.SessionUsage, len(usage.Sessions))
	for i := range usage.Sessions {
		sessions[sessionHash(string(usage.Sessions[i].ID))] = &usage.Sessions[i]
	}

	indexOf := map[sharedRun]int32{}
	type path struct { // from the start of a chain
		runs  []int32
		bytes placement.TierBytes
	}

	for i := range usage.Nodes {
		node := usage.Nodes[i].ID

		// paths[n] leads to the node's nth reported run, and paths[0] is empty. A run gives its
		// parent's n in the field Before.
		paths := []path{{}}
		for _, reported := range reports[node] {
			if int(reported.GetBefore()) >= len(paths) {
				break // malformed report
			}

			current := paths[reported.GetBefore()]
			if len(current.runs) < maxSharedDepth {
				perTier := placement.TierBytes{
					int64(reported.GetHbmBytes()), int64(reported.GetRamBytes()), int64(reported.GetNvmeBytes()),
					int64(reported.GetSpilledBytes()),
				}

				// Runs with the same parent, last block and size on different nodes are copies of
				// one run.
				run := sharedRun{-1, reported.GetTip(), perTier.Sum()}
				if n := len(current.runs); n > 0 {
					run.parent = current.runs[n-1]
				}

				index, ok := indexOf[run]
				if !ok {
					index = int32(len(usage.Shared))
					indexOf[run] = index
					usage.Shared = append(usage.Shared, placement.SharedRun{Bytes: run.bytes})
				}

				usage.Shared[index].Copies = append(usage.Shared[index].Copies,
					placement.RunCopy{Node: node, Bytes: perTier})

				// Clip forces a copy, because sibling runs extend the same parent path.
				current.runs = append(slices.Clip(current.runs), index)
				for t := range perTier {
					current.bytes[t] += perTier[t]
				}
			}

			// The sessions listed with this run share every run on its path.
			paths = append(paths, current)
			for _, h := range reported.GetSessions() {
				if s := sessions[h]; s != nil && s.Owner == node {
					s.Shared = current.runs
					for t := range s.Bytes {
						s.Bytes[t] = max(0, s.Bytes[t]-current.bytes[t])
					}
				}
			}
		}
	}
}
