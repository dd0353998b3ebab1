package plans

import (
	"encoding/binary"
	"hash/fnv"
	"slices"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/placement"
)

// Bounds of what a node tells of blocks that its sessions share, so that it fits into an
// answer. What comes after them counts for each session.
const (
	maxSharedRuns  = 8192
	maxSharing     = 32768 // sessions
	maxSharedDepth = 64    // runs of one session
)

func sessionHash(full string) uint64 {
	h := fnv.New64a()
	_, _ = h.Write([]byte(full))
	return h.Sum64()
}

// tellShared is what the sessions of this node have in common, for those who plan.
func tellShared(c *placement.Chains) (out []*kvtierv1.SharedRun) {
	sessions := 0
	for _, x := range c.Shared(maxSharedRuns) {
		tip := cluster.ClaimKey(x.Tip.Namespace, x.Tip.Hash)
		run := &kvtierv1.SharedRun{
			Before: uint32(x.Before + 1), Tip: binary.LittleEndian.Uint64(tip[:]), //nolint:gosec // at most maxSharedRuns
			HbmBytes: uint64(x.Bytes[placement.HBM]), RamBytes: uint64(x.Bytes[placement.RAM]), NvmeBytes: uint64(x.Bytes[placement.NVMe]),
		}
		for _, full := range x.Sessions {
			if sessions++; sessions <= maxSharing {
				run.Sessions = append(run.Sessions, sessionHash(full))
			}
		}
		out = append(out, run)
	}
	return out
}

// sharedRun tells a run from others: nodes have the same one where all of it is alike.
type sharedRun struct {
	before int32 // index in Usage.Shared; -1: it is the begin
	tip    uint64
	bytes  int64
}

// share enters what the sessions of nodes have in common, as those tell, and takes it off
// what each session has alone.
func share(u *placement.Usage, told map[placement.NodeID][]*kvtierv1.SharedRun) {
	sessions := make(map[uint64]*placement.SessionUsage, len(u.Sessions))
	for i := range u.Sessions {
		sessions[sessionHash(string(u.Sessions[i].ID))] = &u.Sessions[i]
	}
	known := map[sharedRun]int32{}
	type path struct { // from the begin of a chain
		runs  []int32
		bytes placement.TierBytes
	}
	for i := range u.Nodes {
		node := u.Nodes[i].ID
		paths := []path{{}}
		for _, x := range told[node] {
			if int(x.GetBefore()) >= len(paths) {
				break // no node says so
			}
			p := paths[x.GetBefore()]
			if len(p.runs) < maxSharedDepth {
				at := placement.TierBytes{int64(x.GetHbmBytes()), int64(x.GetRamBytes()), int64(x.GetNvmeBytes())}
				run := sharedRun{-1, x.GetTip(), at.Sum()}
				if n := len(p.runs); n > 0 {
					run.before = p.runs[n-1]
				}
				k, some := known[run]
				if !some {
					k = int32(len(u.Shared)) //nolint:gosec // a few thousand for each node
					known[run] = k
					u.Shared = append(u.Shared, placement.SharedRun{Bytes: run.bytes})
				}
				u.Shared[k].At = append(u.Shared[k].At, placement.RunAt{Node: node, Bytes: at})
				p.runs = append(slices.Clip(p.runs), k)
				for t := range at {
					p.bytes[t] += at[t]
				}
			}
			paths = append(paths, p)
			for _, h := range x.GetSessions() {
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
