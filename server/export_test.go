package server

import (
	"time"

	"github.com/kvtier/kvtier/server/api/metrics"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/tier"
)

// Attachments returns the node's attachment manager.
func (s *Server) Attachments() *attach.Manager { return s.attachments.Load() }

// HTTPPatterns returns the patterns of all HTTP routes.
func (s *Server) HTTPPatterns() (patterns []string) {
	api, metrics := s.httpRoutes()
	for _, route := range append(api, metrics...) {
		patterns = append(patterns, route.Pattern)
	}
	return patterns
}

// MigrationRate returns the current limit on migrations, in bytes per second.
func (s *Server) MigrationRate() int64 { return s.member.cluster.RateLimiter().Rate() }

// Monitor returns the source of the node's metrics and warnings.
func (s *Server) Monitor() *metrics.Monitor { return s.monitor }

// Hierarchy returns the node's cache.
func (s *Server) Hierarchy() *tier.Hierarchy { return s.tiers.hier }

// Sweep runs one iteration of sweepLoop, for a node that has not started that loop.
func (s *Server) Sweep() { s.sweep(time.Now()) }

// JoinError returns why the node is in no cluster, or nil if it is in one.
func (s *Server) JoinError() error {
	_, err := s.member.ref.Require()
	return err
}

// RAM returns the driver of the RAM tier.
func (s *Server) RAM() attach.RAM { return s.tiers.ram }

// NeedsRestart returns the changed settings that are not in effect.
func (s *Server) NeedsRestart() []string { return s.live.currentStatus().NeedsRestart }

// RestoreSockets runs the two checks after which the node restores a socket.
func (s *Server) RestoreSockets() {
	s.checkSockets()
	s.checkSockets()
}

// WithoutSocketChecks runs change between two checks of the sockets.
func (s *Server) WithoutSocketChecks(change func()) {
	s.listeners.socketsMu.Lock()
	defer s.listeners.socketsMu.Unlock()
	change()
}

// RaiseStopFence fences a running node, as if it had not yet joined after announcing its stop.
func (s *Server) RaiseStopFence() error { return s.member.fence.raise() }
