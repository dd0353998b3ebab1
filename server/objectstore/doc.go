// Package objectstore keeps blocks in a bucket, where they outlive the nodes and the cluster. To
// the tiers, the bucket is another remote source of pages.
//
// A pack is an immutable object with the pages of one run. Its name describes it fully (pack.go), so
// each node builds its index from a listing (index.go) and reads ranges without further requests
// (read.go). Nothing in the bucket is trusted: each page is followed by a tag that binds it to its
// namespace, generation, hash and part. With a key, pages and records are also encrypted (keys.go).
//
// Each node polls the bucket (store.go). It first checks that its cluster is the writer, and exchanges
// purges with the bucket (control.go). Only then does it index the packs.
//
// Each node uploads the blocks that its tiers have queued (schedule.go, upload.go). The leader admits each
// upload, which prevents duplicates and enforces the budget, and it deletes packs (keeper.go). A listing
// replaces all its state.
//
// The packs of a tenant with a maximum age expire (age.go).
//
// All requests share the retry policy of package bucket. A pack that the store does not deliver (unreadable.go)
// or does not delete (delete.go) holds up no other. Probe tries a store before a node uses it (probe.go).
//
// Requests have long timeouts. A watchdog reports a hung one early, and stops a drain's uploads (watchdog.go).
package objectstore
