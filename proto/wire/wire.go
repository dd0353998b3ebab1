// Package wire holds the protocol details that nodes and clients share: request limits and
// keepalive settings.
package wire

import (
	"time"

	"google.golang.org/grpc/keepalive"

	"github.com/kvtier/kvtier/internal/release"
)

// ProtocolVersion is the newest version of the client protocol.
const ProtocolVersion = uint32(release.Current)

// Limits on messages and their fields.
const (
	// MaxChunkBytes is the largest page chunk in a stream message.
	MaxChunkBytes = 1 << 20
	// MaxNameBytes bounds engine names, versions and group ids.
	MaxNameBytes = 64
	// MaxSettings limits the settings that an engine reports.
	MaxSettings = 128
	// MaxSettingNameBytes bounds the name of each.
	MaxSettingNameBytes = 96
	// MaxRanks limits the ranks of an attachment and of a group.
	MaxRanks = 1024
	// MinSecretBytes and MaxSecretBytes bound a group's secret.
	MinSecretBytes = 16
	MaxSecretBytes = 64
	// MaxSaltBytes bounds the cache salt of a namespace.
	MaxSaltBytes = 256
	// AttachmentBytes is the length of an attachment id and of a reservation token.
	AttachmentBytes = 16
	// MaxReleases bounds the leases of one Release.
	MaxReleases = 65536
	// MaxMessageSlots limits the slots in one response. ListSlots returns the rest of a lease.
	MaxMessageSlots = 65536
	// MaxMessageBytes limits a gRPC message. It fits paging.MaxCallBlocks hashes and region indexes.
	MaxMessageBytes = 37 << 20
)

// Limits on the durations in a request.
const (
	MaxReservationTTL      = 10 * time.Minute
	DefaultReservationTTL  = time.Minute
	DefaultReserveTimeout  = time.Second
	MaxPrefetchTimeout     = 10 * time.Minute
	DefaultPrefetchTimeout = 30 * time.Second
	// MaxPageStreamDuration limits the required deadline of ReadPages and WritePages, so that a slow client
	// cannot hold pages indefinitely.
	MaxPageStreamDuration = 10 * time.Minute
)

// AuthorizationKey is the metadata key that carries "Bearer <token>".
const AuthorizationKey = "authorization"

// StaleKey is the key of the response header with which a node says that it is cut off from its
// cluster or behind it. The value is the reason.
const StaleKey = "kvtier-stale"

// Keepalive settings. A client pings after KeepaliveTime of inactivity and disconnects
// KeepaliveTimeout later. Servers accept pings as often as minPingInterval, which leaves a margin for
// jitter.
const (
	KeepaliveTime     = 30 * time.Second
	KeepaliveTimeout  = 10 * time.Second
	minPingInterval   = 10 * time.Second
	maxConnectionIdle = 30 * time.Minute
)

// ClientKeepalive returns the keepalive parameters for clients.
func ClientKeepalive() keepalive.ClientParameters {
	return keepalive.ClientParameters{Time: KeepaliveTime, Timeout: KeepaliveTimeout, PermitWithoutStream: true}
}

// ServerKeepalive returns the keepalive parameters for servers. They ping half as often as clients,
// to detect dead peers, and close connections that have had no calls for 30 minutes.
func ServerKeepalive() keepalive.ServerParameters {
	return keepalive.ServerParameters{
		Time:              2 * KeepaliveTime,
		Timeout:           2 * KeepaliveTimeout,
		MaxConnectionIdle: maxConnectionIdle,
	}
}

// ServerEnforcement returns the ping policy for servers.
func ServerEnforcement() keepalive.EnforcementPolicy {
	return keepalive.EnforcementPolicy{MinTime: minPingInterval, PermitWithoutStream: true}
}
