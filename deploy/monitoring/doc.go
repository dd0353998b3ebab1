// Package monitoring tests the Grafana dashboard and the Prometheus alerts. Helm reads only files
// inside a chart, so they are stored there and linked from this directory.
package monitoring
