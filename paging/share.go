package paging

// WithinShare reports whether a tenant may take n more of a limited resource. The tenant already
// holds the amount own, and all tenants together hold the amount total.
//
// Three quarters of the capacity are first come, first served. The last quarter goes only to
// tenants that hold at most 1/256 of the capacity, so at least 64 tenants get that much regardless
// of the others. The rule needs no list of tenants, so every node of a cluster reaches the same
// decision.
func WithinShare(own, total, n, capacity int64) bool {
	if total+n <= capacity-capacity/4 {
		return true
	}
	return total+n <= capacity && own+n <= max(capacity/256, 1)
}

// Limits on the namespaces of a node, and on those of a cluster's directory.
const (
	MaxNamespaces          = 65536
	maxTotalNamespaceBytes = 32 << 20 // total size of their encodings
)

// NamespaceUsage counts namespaces and the size of their encodings.
type NamespaceUsage struct{ Count, Bytes int64 }

// Add counts n more namespaces of the given encoded size. n may be negative.
func (u *NamespaceUsage) Add(n, bytes int64) {
	u.Count += n
	u.Bytes += n * bytes
}

// Admits reports whether a tenant may add a namespace of the given encoded size, when u is the
// usage of all tenants and own is that tenant's usage.
func (u *NamespaceUsage) Admits(own NamespaceUsage, bytes, maxCount int64) bool {
	return WithinShare(own.Count, u.Count, 1, maxCount) &&
		WithinShare(own.Bytes, u.Bytes, bytes, maxTotalNamespaceBytes)
}
