// Package transport copies pages between nodes, from a slot in one node's arena directly into a
// reserved slot in another's, and monitors the liveness of peers. It does not track block
// locations: the caller lists the candidate sources of each page, which are the peers that may hold
// it. Connections come from package peer. The arena is the memory of a node's RAM tier, and a slot
// is the place of one page in it.
//
// # Structure
//
// Source selection, budgets and failover (fetch.go, remote.go, slowpeer.go) do not depend on how pages
// travel. They hand batches to the source's carrier (batch.go). A peer's carrier (link.go) spreads them
// over the peer's addresses, adds connections under load, and requests them again if a link fails.
// An object store is one more source, with its own carrier (store.go).
//
// # Connections
//
// Every frame starts with a checksummed 40-byte header (frame.go).
//
//   - On a bulk connection, the fetching node sends requests of up to 1,024 blocks and
//     cancellations. The source interleaves the page frames of all open requests. Requests and page
//     data travel in opposite directions, so a request never queues behind page data.
//   - Each link has a control connection, which carries pings and corruption reports.
//
// # Integrity
//
// The source sends the checksum that it computed when it stored the page. The receiver hashes the
// data in its final slot as it arrives. On a mismatch it discards the whole page and starts again
// with the next source: two nodes may hold different but equally valid bytes for a page, so copies
// are never mixed.
//
// Without TLS, large pages are sent with vmsplice (splice.go). The kernel may read that memory long
// after the write returns, so the pages stay pinned until the receiver acknowledges the request
// with a release frame. A receiver that does not do so within three IOTimeouts is disconnected. Data
// still in its socket may then change, which the checksum detects.
//
// # RDMA
//
// RDMA replaces only the page frames of a bulk connection (rdmaread.go, rdmaserve.go). The fetching node
// offers a queue pair, and the source answers with its own. For a page in registered RAM, the source then
// sends a descriptor: an address, a key and the checksum. The reader fetches the page with one-sided reads.
// A page on disk is exposed in the buffer that it was loaded into. A request may need more buffers than
// the source allows at once, so the reader answers each such descriptor with a receipt, which frees them.
//
// Memory is never reused under a read. The source unpins exposed pages only after a release frame, or
// after destroying its queue pair. The reader gives up a slot only after its reads have completed, or after
// destroying its queue pair. Any failure closes the connection, and the pages are requested again over TCP.
//
// # Backpressure
//
// A fetching node has at most PeerBytes in flight per peer and TotalBytes overall. A source pins at
// most ServeBytes of RAM. It hands all of a request's pages on disk to the Source at once, which reads them
// in batches and bounds their buffers.
//
// The waiting tenants share the bytes in flight equally, and each tenant's earliest load goes first (budget.go). The
// source ranks a request's reads from disk by the same key (urgency.go).
//
// All I/O has a deadline. A link that stays silent for StallTimeout while it has open requests is
// skipped until a probe succeeds, and a source with no working link is unhealthy. A fetch moves
// overdue pages to another source, and a peer that is far slower than the others is reported as
// degraded (slowpeer.go).
//
// # Goroutines
//
// There is one prober, a reader and a writer per connection, and one worker per Fetch and source. No
// goroutine is started per page. Close waits for all of them.
package transport
