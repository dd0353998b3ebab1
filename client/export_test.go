package client

import "google.golang.org/grpc/mem"

// WithFramePool returns cfg with a custom pool for received frames.
func WithFramePool(cfg Config, p mem.BufferPool) Config {
	cfg.framePool = p
	return cfg
}
