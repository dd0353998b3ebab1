// Package metrics has the registry that llm-d's router registers its metrics with.
package metrics

import "github.com/prometheus/client_golang/prometheus"

// Registry is never scraped.
var Registry = prometheus.NewRegistry()
