package tier

// Cluster has the operations that only a node's cluster needs: offering blocks to peers (pool.go), answering their
// offers (pool_accept.go), and supporting their reads and copies. It shares the Hierarchy's lock, and is safe for
// concurrent use.
type Cluster struct{ h *Hierarchy }

// Cluster returns the operations for the node's cluster.
func (h *Hierarchy) Cluster() Cluster { return Cluster{h} }

// Uploads has the operations that only the object store needs: taking blocks from their queues, and
// reporting the results (uploads.go). It shares the Hierarchy's lock, and is safe for concurrent use.
type Uploads struct{ h *Hierarchy }

// Uploads returns the operations for the node's object store.
func (h *Hierarchy) Uploads() Uploads { return Uploads{h} }
