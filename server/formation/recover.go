package formation

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"syscall"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/directory"
	"github.com/kvtier/kvtier/server/cluster/discovery"
	"github.com/kvtier/kvtier/server/datadir"
	"github.com/kvtier/kvtier/server/objectstore"
)

// RecoverOptions configures RecoverCluster.
type RecoverOptions struct {
	Dir       string // data directory of the surviving node
	BackupDir string // receives the backup; the default is inside Dir
	Requester string // recorded in the audit log
	DryRun    bool   // verify and report, but change nothing
}

// Recovery is the result of RecoverCluster.
type Recovery struct {
	*directory.Recovery
	Node       ids.NodeID
	OldCluster string
	NewCluster string // empty in a dry run
	Backup     string // path of the backup; empty in a dry run
}

// RecoverCluster turns a stopped node into the only voter of a new cluster. The new cluster starts
// with everything in that node's replica, its copy of the Raft log. Use it only if the quorum is
// permanently lost.
//
// It changes nothing if it returns paging.ErrUnavailable (the node is running), paging.ErrNotFound
// (there is no replica) or paging.ErrCorrupt (the replica is corrupt).
func RecoverCluster(opts RecoverOptions) (*Recovery, error) {
	// Read the cluster record first, because datadir.Open would create a missing directory.
	record, err := datadir.ReadCluster(opts.Dir)
	if err != nil {
		return nil, err
	}
	if record == nil {
		return nil, fmt.Errorf("%s is not the data directory of a cluster member; check --dir: %w",
			opts.Dir, paging.ErrNotFound)
	}

	dir, err := datadir.Open(opts.Dir)
	if errors.Is(err, paging.ErrUnavailable) {
		return nil, fmt.Errorf("the node must be stopped first: %w", err)
	} else if err != nil {
		return nil, err
	}
	defer dir.Close()

	identity, err := dir.Identity()
	if err != nil {
		return nil, err
	}

	// Verify the replica before changing anything. A dry run stops after that.
	result := &Recovery{Node: identity.Node, OldCluster: record.Cluster}
	replicaDir := dir.Path(datadir.RaftDir)
	if result.Recovery, err = directory.PlanRecovery(replicaDir, identity.Node); err != nil {
		return nil, fmt.Errorf("cannot recover from %s, and nothing was changed; use another node or, if no "+
			"replica is intact, restore a saved snapshot (see docs/reference/cluster.md): %w", replicaDir, err)
	}
	if opts.DryRun {
		return result, nil
	}

	if err := checkOwnership(opts.Dir); err != nil {
		return nil, err
	}
	if result.Backup, err = dir.BackUpCluster(opts.BackupDir); err != nil {
		return nil, fmt.Errorf("nothing was changed: %w", err)
	}

	result.NewCluster = discovery.SuccessorID(result.OldCluster)
	err = objectstore.RecordRecovery(dir.Path(datadir.StoreEpochFile), result.OldCluster, result.NewCluster)
	if err != nil {
		return nil, fmt.Errorf("nothing was changed: %w", err)
	}

	// Change the cluster ID before rewriting the replica. If the process crashes between the two
	// steps, the node is only cut off from its former peers. In the opposite order, it would lead
	// the old cluster with a forked log.
	dir.RepairRecords(slog.New(slog.DiscardHandler))
	if err = dir.WriteCluster(result.NewCluster, nil); err == nil {
		result.Recovery, err = directory.Recover(replicaDir, identity.Node, opts.Requester)
	}
	if err != nil {
		return nil, fmt.Errorf("recovery is incomplete; run it again, or restore the backup in %s: %w",
			result.Backup, datadir.WithRemediation(opts.Dir, err))
	}
	return result, nil
}

// checkOwnership fails unless the current user owns the replica. Otherwise, for example under sudo,
// recovery would write files that the node cannot read.
func checkOwnership(dir string) error {
	info, err := os.Stat(filepath.Join(dir, datadir.RaftDir))
	if err != nil {
		return err
	}
	if owner := int(info.Sys().(*syscall.Stat_t).Uid); owner != os.Geteuid() {
		return fmt.Errorf("the node's files belong to user %d; run this command as that user (sudo -u '#%d'): %w",
			owner, owner, paging.ErrDenied)
	}
	return nil
}
