package plans

import (
	"encoding/binary"
	"hash/fnv"
	"slices"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/placement"
)

// These limits keep a node's report of shared blocks within one message. Blocks beyond them are
// counted once per session.
const (
	maxSharedRuns  = 8192
	maxSharing     = 32768 // sessions
	maxSharedDepth = 64    // runs per session
)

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
			Before:    uint32(shared.Parent + 1),
			Tip:       binary.LittleEndian.Uint64(tip[:]),
			HbmBytes:  uint64(shared.Bytes[placement.HBM]),
			RamBytes:  uint64(shared.Bytes[placement.RAM]),
			NvmeBytes: uint64(shared.Bytes[placement.NVMe]),
		}

		for _, fullName := range shared.Sessions {
			sessions++
			if sessions <= maxSharing {
				run.Sessions = append(run.Sessions, sessionHash(fullName))
			}
		}
		out = append(out, run)
	}
	return out
}

// sharedRun identifies a run across nodes.
type sharedRun struct {
	parent int32 // parent's index in Usage.Shared, or -1
	tip    uint64
	bytes  int64
}

// applyShared adds the nodes' shared runs to u and subtracts them from each session's own bytes.
func applyShared(u *placement.Usage, reports map[placement.NodeID][]*kvtierv1.SharedRun) {
	sessions := make(map[uint64]*placement.SessionUsage, len(u.Sessions))
	for i := range u.Sessions {
		sessions[sessionHash(string(u.Sessions[i].ID))] = &u.Sessions[i]
	}

	known := map[sharedRun]int32{}
	type path struct { // from the start of a chain
		runs  []int32
		bytes placement.TierBytes
	}

	for i := range u.Nodes {
		node := u.Nodes[i].ID
		paths := []path{{}}
		for _, reported := range reports[node] {
			if int(reported.GetBefore()) >= len(paths) {
				break // malformed report
			}

			p := paths[reported.GetBefore()]
			if len(p.runs) < maxSharedDepth {
				perTier := placement.TierBytes{
					int64(reported.GetHbmBytes()), int64(reported.GetRamBytes()), int64(reported.GetNvmeBytes()),
				}
				run := sharedRun{-1, reported.GetTip(), perTier.Sum()}
				if n := len(p.runs); n > 0 {
					run.parent = p.runs[n-1]
				}

				k, ok := known[run]
				if !ok {
					k = int32(len(u.Shared))
					known[run] = k
					u.Shared = append(u.Shared, placement.SharedRun{Bytes: run.bytes})
				}

				u.Shared[k].At = append(u.Shared[k].At, placement.RunAt{Node: node, Bytes: perTier})
				p.runs = append(slices.Clip(p.runs), k)
				for t := range perTier {
					p.bytes[t] += perTier[t]
				}
			}

			paths = append(paths, p)
			for _, h := range reported.GetSessions() {
				if s := sessions[h]; s != nil && s.Owner == node {
					s.Shared = p.runs
					for t := range s.Bytes {
						s.Bytes[t] = max(0, s.Bytes[t]-p.bytes[t])
					}
				}
			}
		}
	}
}
