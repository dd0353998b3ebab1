package server

import (
	"context"
	"encoding/hex"
	"fmt"
	"log/slog"
	"time"

	"go.opentelemetry.io/contrib/instrumentation/google.golang.org/grpc/otelgrpc"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracegrpc"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/sdk/resource"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"google.golang.org/grpc/stats"

	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/datadir"
)

// tracing exports one span per call to an OpenTelemetry collector, in background batches. Failed
// exports are dropped. Parent spans are read from W3C trace headers.
type tracing struct {
	provider *sdktrace.TracerProvider
	log      *slog.Logger
}

// traceExportTimeout limits each export, including the final one at shutdown.
const traceExportTimeout = 2 * time.Second

// openTracing starts tracing, or returns nil if endpoint is empty. It uses TLS unless the endpoint
// is on loopback.
func openTracing(ctx context.Context, endpoint string, id datadir.Identity, log *slog.Logger) (*tracing, error) {
	if endpoint == "" {
		return nil, nil
	}

	// OpenTelemetry reports export failures only to a process-wide handler.
	logExportError := func(err error) { log.Warn("failed to export traces", "endpoint", endpoint, "error", err) }
	otel.SetErrorHandler(otel.ErrorHandlerFunc(logExportError))

	// An empty RetryConfig disables retries.
	opts := []otlptracegrpc.Option{
		otlptracegrpc.WithEndpoint(endpoint),
		otlptracegrpc.WithTimeout(traceExportTimeout),
		otlptracegrpc.WithRetry(otlptracegrpc.RetryConfig{}),
	}

	if local, err := config.IsLoopback(endpoint); err == nil && local {
		opts = append(opts, otlptracegrpc.WithInsecure())
	}

	exporter, err := otlptracegrpc.New(ctx, opts...)
	if err != nil {
		return nil, fmt.Errorf("otlp-endpoint %s: %w", endpoint, err)
	}

	provider := sdktrace.NewTracerProvider(
		sdktrace.WithBatcher(exporter),
		sdktrace.WithResource(resource.NewSchemaless(attribute.String("service.name", "kvtier"),
			attribute.String("service.instance.id", hex.EncodeToString(id.Node[:])))),
	)
	return &tracing{provider, log}, nil
}

// handler returns the gRPC stats handler, or nil if tracing is disabled.
func (t *tracing) handler() stats.Handler {
	if t == nil {
		return nil
	}
	return otelgrpc.NewServerHandler(otelgrpc.WithTracerProvider(t.provider),
		otelgrpc.WithPropagators(propagation.TraceContext{}))
}

// close flushes the remaining spans. A failure is only logged.
func (t *tracing) close(ctx context.Context) {
	if t == nil {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, traceExportTimeout)
	defer cancel()
	if err := t.provider.Shutdown(ctx); err != nil {
		t.log.Warn("failed to export traces", "error", err)
	}
}
