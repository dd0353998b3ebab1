package directory

import (
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"

	"github.com/hashicorp/raft"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
)

// replicaID is a replica's Raft ID and address.
// The instance is a random number that is chosen when the replica's storage is created, and is
// saved in that storage. A node that loses its storage, for any reason, thus returns as a replica
// that Raft has never seen. It cannot vote twice in a term, or count as holding entries that it has
// lost.
type replicaID struct {
	node     ids.NodeID
	instance uint64 // never 0
}

// instanceKey is the instance's key in the stable store.
const instanceKey = "Instance"

// loadReplicaID returns the ID of the replica that stable belongs to, and assigns one if it is new.
func loadReplicaID(node ids.NodeID, stable raft.StableStore) (replicaID, error) {
	instance, err := stable.GetUint64([]byte(instanceKey))
	if err == nil && instance == 0 {
		instance = rand.Uint64() | 1
		err = stable.SetUint64([]byte(instanceKey), instance)
	}
	return replicaID{node, instance}, err
}

// parseReplicaID is the inverse of replicaID.raftID.
func parseReplicaID(id raft.ServerID) (replicaID, error) {
	nodeText, instanceText, _ := strings.Cut(string(id), "/")
	node, nodeErr := ids.ParseNodeID(nodeText)
	instance, instanceErr := strconv.ParseUint(instanceText, 16, 64)
	if nodeErr != nil || instanceErr != nil {
		return replicaID{}, fmt.Errorf("malformed Raft ID %q: %w", id, paging.ErrInvalid)
	}
	return replicaID{node, instance}, nil
}

// String implements net.Addr.
func (id replicaID) String() string { return fmt.Sprintf("%s/%016x", id.node, id.instance) }

// Network implements net.Addr.
func (replicaID) Network() string { return "kvtier" }

// raftID returns the ID in the form that Raft uses.
func (id replicaID) raftID() raft.ServerID { return raft.ServerID(id.String()) }

// asOnlyVoter returns the configuration of a cluster that consists of this replica.
func (id replicaID) asOnlyVoter() raft.Configuration {
	return raft.Configuration{Servers: []raft.Server{{ID: id.raftID(), Address: raft.ServerAddress(id.raftID())}}}
}

// server is a member of the Raft configuration.
type server struct {
	replicaID
	voter bool
}

// configuration returns the latest Raft configuration that r knows, and its log index.
func (r *replica) configuration() (servers []server, index uint64) {
	future := r.raft.GetConfiguration() // completes at once and never fails
	for _, s := range future.Configuration().Servers {
		if id, err := parseReplicaID(s.ID); err == nil { // only this package adds servers
			servers = append(servers, server{id, s.Suffrage == raft.Voter})
		}
	}
	return servers, future.Index()
}
