package transport

import (
	"sync/atomic"

	"github.com/kvtier/kvtier/paging"
)

// counters holds the live values that Transport.Metrics reports. See Metrics for their meaning.
type counters struct {
	pagesReceived   atomic.Int64
	bytesReceived   atomic.Int64
	pagesCorrupt    atomic.Int64
	sourceFailovers atomic.Int64
	outcomes        [256]atomic.Int64 // pages by Reason
	peerFailures    atomic.Int64

	rdmaBytesReceived atomic.Int64
	rdmaFailures      atomic.Int64

	pagesSent         atomic.Int64
	bytesSent         atomic.Int64
	pagesLoaded       atomic.Int64
	bytesLoaded       atomic.Int64
	corruptionReports atomic.Int64
	backlog           atomic.Int64 // page bytes of open incoming requests

	protocolViolations atomic.Int64
	timeouts           atomic.Int64
	truncatedFrames    atomic.Int64
}

// recordOutcome counts a finished page. The reason is ReasonNone for a page that arrived.
func (c *counters) recordOutcome(reason paging.Reason) { c.outcomes[reason].Add(1) }

// recordLoad counts a successful disk read on behalf of a peer.
func (c *counters) recordLoad(bytes int64, err error) {
	if err != nil {
		return
	}
	c.pagesLoaded.Add(1)
	c.bytesLoaded.Add(bytes)
}

// recordClose counts a connection that ended abnormally.
func (c *counters) recordClose(err error) {
	switch {
	case err == nil:
	case isProtocolError(err):
		c.protocolViolations.Add(1)
	case isTimeout(err):
		c.timeouts.Add(1)
	case isTruncated(err):
		c.truncatedFrames.Add(1)
	}
}

// Metrics holds a Transport's counters and gauges.
type Metrics struct {
	// Fetching.
	PagesReceived   int64            // pages that passed their checksum
	BytesReceived   int64            // size of the verified pages
	PagesCorrupt    int64            // discarded after a checksum mismatch
	SourceFailovers int64            // times a source failed to deliver a page
	PagesFailed     map[string]int64 // pages that no source delivered, by reason
	InFlightBytes   int64            // requested and not yet received
	PeerFailures    int64            // times a peer was marked unhealthy
	UnhealthyPeers  int64            // peers currently marked unhealthy

	RDMABytesReceived int64 // the part of BytesReceived that was read by RDMA
	RDMAFailures      int64 // times a link fell back to TCP

	// Serving.
	PagesSent         int64 // complete pages
	BytesSent         int64 // including partial pages
	PagesLoaded       int64 // read from disk for peers
	BytesLoaded       int64
	CorruptionReports int64 // sent pages that failed their checksum at the receiver
	BacklogBytes      int64 // page bytes of open requests
	PinnedBytes       int64 // bytes in RAM of admitted requests

	// Connections in both directions.
	ProtocolViolations int64 // closed after a protocol error
	Timeouts           int64 // closed because the peer was slow, silent or idle
	TruncatedFrames    int64 // ended in the middle of a frame
}

// Metrics returns a snapshot of the counters.
func (t *Transport) Metrics() Metrics {
	counters := &t.metrics
	snapshot := Metrics{
		PagesReceived:      counters.pagesReceived.Load(),
		BytesReceived:      counters.bytesReceived.Load(),
		PagesCorrupt:       counters.pagesCorrupt.Load(),
		SourceFailovers:    counters.sourceFailovers.Load(),
		PagesFailed:        map[string]int64{},
		InFlightBytes:      t.inflight.inUse(),
		PeerFailures:       counters.peerFailures.Load(),
		RDMABytesReceived:  counters.rdmaBytesReceived.Load(),
		RDMAFailures:       counters.rdmaFailures.Load(),
		PagesSent:          counters.pagesSent.Load(),
		BytesSent:          counters.bytesSent.Load(),
		PagesLoaded:        counters.pagesLoaded.Load(),
		BytesLoaded:        counters.bytesLoaded.Load(),
		CorruptionReports:  counters.corruptionReports.Load(),
		BacklogBytes:       counters.backlog.Load(),
		PinnedBytes:        t.serveBudget.inUse(),
		ProtocolViolations: counters.protocolViolations.Load(),
		Timeouts:           counters.timeouts.Load(),
		TruncatedFrames:    counters.truncatedFrames.Load(),
	}

	for _, entry := range reasonErrors {
		snapshot.PagesFailed[reasonName(entry.reason)] = counters.outcomes[entry.reason].Load()
	}

	for _, remoteNode := range t.peers() {
		if remoteNode.carrier.isUnhealthy() {
			snapshot.UnhealthyPeers++
		}
	}
	return snapshot
}
