package objectstore

import (
	"slices"

	"github.com/kvtier/kvtier/internal/atomicfile"
)

// clusterOwner returns the name under which a cluster owns epochs.
func clusterOwner(clusterID string) string { return "cluster-" + clusterID }

// RecordRecovery lets the node with the given Config.ClaimFile take the bucket over from oldCluster, once it runs
// as a member of newCluster. It makes no request, so a recovery does not depend on the store.
func RecordRecovery(claimFile, oldCluster, newCluster string) error {
	r, err := readClaimRecord(claimFile)
	if err != nil {
		return err
	}

	// Keep the predecessors of an old cluster that was itself recovered, and never reached the store.
	earlier := max(0, slices.Index(r.Lineage, clusterOwner(oldCluster)))
	r.Lineage = append(r.Lineage[:earlier], clusterOwner(oldCluster), clusterOwner(newCluster))
	return atomicfile.WriteJSON(claimFile, r)
}

// inheritedEpoch returns the epoch after latest if owner was recovered from the only owner of latest, or else 0.
//
// A recovery has one chance: the lineage is erased here if it does not match, and otherwise when the new epoch is
// saved. A cluster that an operator gives the prefix to later therefore keeps it.
func (s *Store) inheritedEpoch(owner string, latest uint32, owners []string) (uint32, error) {
	r, err := readClaimRecord(s.cfg.ClaimFile)
	if err != nil || len(r.Lineage) == 0 {
		return 0, err
	}

	predecessors := r.Lineage[:max(0, slices.Index(r.Lineage, owner))]
	if len(owners) == 1 && slices.Contains(predecessors, owners[0]) {
		return latest + 1, nil
	}
	return 0, s.saveClaim(r.Epoch)
}
