package rpc

import (
	"cmp"
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

// Metrics holds the server's counters since startup.
type Metrics struct {
	InFlight         int    // running calls, excluding Attach streams
	Connections      int    // authenticated connections
	RequestBytes     int64  // charged to request-memory
	Refused          uint64 // calls rejected by a concurrency limit
	RefusedPeers     uint64 // connections rejected for their TLS, certificate or HTTP/2 preface
	ReadPageBytes    uint64 // sent by ReadPages
	WrittenPageBytes uint64 // received by WritePages
	CorruptUploads   uint64 // pages that did not match the sender's checksum
}

// Metrics returns the current counters.
func (s *Server) Metrics() Metrics {
	return Metrics{
		InFlight:         int(s.guard.pools[callPool].Used()),
		Connections:      int(s.guard.connections.Used()),
		RequestBytes:     s.guard.requestBytes.Used(),
		Refused:          s.guard.refused.Load(),
		RefusedPeers:     s.creds.refused.Load(),
		ReadPageBytes:    s.pages.counters.readPageBytes.Load(),
		WrittenPageBytes: s.pages.counters.writtenPageBytes.Load(),
		CorruptUploads:   s.pages.counters.corruptUploads.Load(),
	}
}

// Collectors returns the per-method latency and error metrics.
func (s *Server) Collectors() []prometheus.Collector { return s.guard.metrics.collectors }

// callMetrics holds the series of every method, resolved in advance to keep label lookups off the
// hit path.
type callMetrics struct {
	collectors []prometheus.Collector
	byMethod   map[string]*methodMetrics
	other      *methodMetrics

	// Messages on the Attach stream.
	fetch, adopt, release, renew *methodMetrics
}

type methodMetrics struct {
	latency prometheus.Observer
	errors  prometheus.Counter
}

func newCallMetrics() *callMetrics {
	latency := prometheus.NewHistogramVec(prometheus.HistogramOpts{
		Name:    "kvtier_rpc_call_seconds",
		Help:    "Call latency by method. Messages on the Attach stream have the prefix stream/.",
		Buckets: prometheus.ExponentialBuckets(1e-6, 2, 25),
	}, []string{"method"})

	failures := prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "kvtier_rpc_errors_total",
		Help: "Failed calls by method.",
	}, []string{"method"})

	series := func(method string) *methodMetrics {
		return &methodMetrics{latency.WithLabelValues(method), failures.WithLabelValues(method)}
	}

	m := &callMetrics{
		collectors: []prometheus.Collector{latency, failures},
		byMethod:   map[string]*methodMetrics{},
		other:      series("other"),
		fetch:      series("stream/Fetch"),
		adopt:      series("stream/Adopt"),
		release:    series("stream/Release"),
		renew:      series("stream/Renew"),
	}

	for _, service := range services {
		prefix := "/" + service.ServiceName + "/"
		for _, method := range service.Methods {
			m.byMethod[prefix+method.MethodName] = series(method.MethodName)
		}
		for _, stream := range service.Streams {
			m.byMethod[prefix+stream.StreamName] = series(stream.StreamName)
		}
	}
	return m
}

func (m *callMetrics) forMethod(fullName string) *methodMetrics {
	return cmp.Or(m.byMethod[fullName], m.other)
}

// callTimer measures one call.
type callTimer struct {
	method *methodMetrics
	start  time.Time
}

func (m *methodMetrics) start() callTimer { return callTimer{m, time.Now()} }

func (t callTimer) end(err error) {
	t.method.latency.Observe(time.Since(t.start).Seconds())
	if err != nil {
		t.method.errors.Inc()
	}
}
