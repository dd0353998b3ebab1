package rpc

import (
	"cmp"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
	"google.golang.org/grpc/status"

	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// Metrics holds the server's counters since startup.
type Metrics struct {
	InFlight         int    // running calls that count against --max-calls-in-flight
	Connections      int    // authenticated connections
	RequestBytes     int64  // charged to the --request-memory limit
	Refused          uint64 // calls and connections rejected by a limit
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

// FetchLatency returns the histogram of all calls that read pages.
func (s *Server) FetchLatency() []*kvtierv1.LatencyBucket { return s.guard.metrics.fetchLatency() }

// callMetrics holds the Prometheus latency and error series of every method.
type callMetrics struct {
	collectors  []prometheus.Collector
	byMethod    map[string]*methodMetrics
	other       *methodMetrics
	readMethods []*methodMetrics // the methods that fetch pages

	// Messages on the Attach stream.
	fetch, release, renew, lookups *methodMetrics
}

// methodMetrics creates a method's series when it is first called, and then keeps its histogram, so
// that the hit path needs no label lookup.
type methodMetrics struct {
	name    string
	latency func() prometheus.Observer
	called  atomic.Bool // the histogram exists
	errors  *prometheus.CounterVec
}

// latencyBuckets range from 8 microseconds to 33 seconds.
var latencyBuckets = prometheus.ExponentialBuckets(8e-6, 2, 23)

func newCallMetrics() *callMetrics {
	latency := prometheus.NewHistogramVec(prometheus.HistogramOpts{
		Name:    "kvtier_rpc_call_seconds",
		Help:    "Call latency by method. Messages on the Attach stream have the prefix stream/.",
		Buckets: latencyBuckets,
	}, []string{"method"})

	failures := prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "kvtier_rpc_errors_total",
		Help: "Failed calls by method and gRPC status code.",
	}, []string{"method", "code"})

	newMethodMetrics := func(method string) *methodMetrics {
		m := &methodMetrics{name: method, errors: failures}
		m.latency = sync.OnceValue(func() prometheus.Observer {
			m.called.Store(true)
			return latency.WithLabelValues(method)
		})
		return m
	}

	m := &callMetrics{
		collectors: []prometheus.Collector{latency, failures},
		byMethod:   map[string]*methodMetrics{},
		other:      newMethodMetrics("other"),
		fetch:      newMethodMetrics("stream/Fetch"),
		release:    newMethodMetrics("stream/Release"),
		renew:      newMethodMetrics("stream/Renew"),
		lookups:    newMethodMetrics("stream/Lookups"),
	}

	for _, service := range services {
		prefix := "/" + service.ServiceName + "/"
		for _, method := range service.Methods {
			m.byMethod[prefix+method.MethodName] = newMethodMetrics(method.MethodName)
		}
		for _, stream := range service.Streams {
			m.byMethod[prefix+stream.StreamName] = newMethodMetrics(stream.StreamName)
		}
	}

	m.readMethods = []*methodMetrics{
		m.fetch,
		m.byMethod[kvtierv1.PagesService_ReadPages_FullMethodName],
	}
	return m
}

// forMethod returns the series of a full gRPC method name. Unknown methods share one series.
func (m *callMetrics) forMethod(fullName string) *methodMetrics {
	return cmp.Or(m.byMethod[fullName], m.other)
}

// fetchLatency merges the histograms of the methods that fetch pages. Unlike Prometheus buckets,
// the returned ones are not cumulative, and the last one includes all slower calls.
func (m *callMetrics) fetchLatency() []*kvtierv1.LatencyBucket {
	buckets := make([]*kvtierv1.LatencyBucket, len(latencyBuckets))
	for i, bound := range latencyBuckets {
		buckets[i] = &kvtierv1.LatencyBucket{MaxSeconds: bound}
	}

	for _, method := range m.readMethods {
		var sample dto.Metric
		if !method.called.Load() || method.latency().(prometheus.Metric).Write(&sample) != nil {
			continue
		}

		var previousCount uint64
		for i, b := range sample.GetHistogram().GetBucket() {
			buckets[i].Calls += b.GetCumulativeCount() - previousCount
			previousCount = b.GetCumulativeCount()
		}
		buckets[len(buckets)-1].Calls += sample.GetHistogram().GetSampleCount() - previousCount
	}
	return buckets
}

// callTimer measures one call.
type callTimer struct {
	method *methodMetrics
	start  time.Time
}

// start begins timing a call.
func (m *methodMetrics) start() callTimer { return callTimer{m, time.Now()} }

// end records the call's latency and, if it failed, its status code.
func (t callTimer) end(err error) {
	t.method.latency().Observe(time.Since(t.start).Seconds())
	if err != nil {
		t.method.errors.WithLabelValues(t.method.name, status.Code(kvstatus.Status(err)).String()).Inc()
	}
}
