package datadir

import (
	"fmt"
	"log/slog"
	"testing"

	"github.com/kvtier/kvtier/internal/check/frozen"
	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/paging"
)

func TestFrozenFormats(t *testing.T) {
	frozen.Text(t, "stop marker", StopMarker)
	frozen.Text(t, "entries", fmt.Sprint([]string{
		WriteBudgetFile, TenantsMarker, StoreEpochFile, EvictionFile, NVMeDir, RaftDir, SessionsDir,
		QuarantineDir, BackupDir, copySuffix, SocketLockSuffix,
	}))

	path := t.TempDir()
	d, err := Open(path)
	frozen.NoError(t, err)
	defer d.Close()

	identity := Identity{Node: ids.NodeID{1, 15: 2}, Incarnation: 3, version: release.Previous}
	frozen.NoError(t, d.writeIdentity(identity))
	frozen.File(t, fmt.Sprint(IdentityFile, " at ", identity.version), d.Path(IdentityFile))
	gotIdentity, err := d.Identity()
	frozen.Decoded(t, identity, gotIdentity, err)

	cluster := &ClusterRecord{Format: 1, Cluster: "c", Peers: []string{"p:1"}}
	frozen.NoError(t, d.WriteCluster(cluster.Cluster, cluster.Peers))
	frozen.File(t, ClusterFile, d.Path(ClusterFile))
	gotCluster, err := ReadCluster(path)
	frozen.Decoded(t, cluster, gotCluster, err)

	selector := paging.Selector{Tenant: "t", Model: "m", Namespace: frozen.ID(1)}
	purges := paging.PurgeList{{Selector: selector, Generation: 4, AdoptedAs: 5, Standalone: true}}
	frozen.NoError(t, d.WritePurges(purges))
	frozen.File(t, PurgeFile, d.Path(PurgeFile))
	gotPurges, err := d.LoadPurges(slog.Default())
	frozen.Decoded(t, purges, gotPurges, err)
}
