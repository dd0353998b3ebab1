package client

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"net"
	"slices"
	"time"

	"github.com/kvtier/kvtier/client/internal/conn"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/wire"
)

// Config configures a Client. Exactly one of Socket and Address must be set. All other fields are
// optional.
type Config struct {
	// Socket is the path of a local node's gRPC socket. Pages are read and written in shared
	// memory.
	Socket string
	// Address is the host:port of a remote node. Pages are streamed to and from private memory.
	Address string
	// TLS secures the connection to Address. Without it, Token may only be sent to a loopback
	// address.
	TLS *tls.Config
	// Token is a bearer token that selects the tenant. If it is empty, the node identifies the
	// tenant by other means, such as the user ID.
	Token string

	// Engine and EngineVersion appear in the node's status. Each may have up to 64 bytes.
	Engine, EngineVersion string
	// Group and GroupSecret (16 to 64 bytes) identify the processes of one engine. The node uses
	// their ranks to tell when a block is complete, and to prefetch parts to the right devices.
	Group       string
	GroupSecret []byte
	// Ranks lists the ranks that this process reads and writes. Empty means all.
	Ranks []uint32

	// DevicePool requests access to the node's HBM tier (pages in GPU memory), if it has one. It
	// requires Socket. See Client.Pool.
	DevicePool bool
	// ReleasePoolExtent is called when the node takes back an extent (one allocation of the pool)
	// that Pool.Descriptor has exported. It must unmap the extent from the device and close the
	// descriptor before it returns. If it is nil, such extents stay charged to the tenant, unused,
	// until the client closes.
	ReleasePoolExtent func(id paging.ExtentID)
	// Device is the GPU that the engine runs on: its UUID, or the node's name for it, such as "cuda:3".
	// By default, the node's devices are assigned to the ranks in order.
	Device string
	// Fences requests shared counters that can cancel commits. See Client.Fences.
	Fences bool

	// StagingBytes is the size of the memory for uncommitted pages. The default is chosen by the
	// node with Socket, and is 64 MiB with Address.
	StagingBytes int64
	// ReadBufferBytes limits the memory for remote leases, including cached free buffers. A Fetch is
	// truncated to fit. The default is 1 GiB.
	ReadBufferBytes int64

	// PrefillRate is the engine's prefill speed in tokens per second, or 0 if unknown. The node
	// uses it to compare the cost of migrating a session with recomputing it.
	PrefillRate float64

	// CallTimeout limits calls whose context has no deadline, on top of any timeout in the request.
	// It is also the idle timeout of page streams, except that a durable Commit may be idle until
	// its context's deadline. The default is 5 s.
	CallTimeout time.Duration
	// StallTimeout is how long the node may be silent, with calls in flight, before the circuit
	// breaker opens. Raise it if the machine often pauses briefly. With Address, twice the
	// round-trip time is added. The default is 48 ms.
	StallTimeout time.Duration
	// DialTimeout limits one connection attempt. The default is 2 s.
	DialTimeout time.Duration
	// Dial opens connections to Address, for example through a tunnel. It may be called
	// concurrently. The default is a net.Dialer.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
	// MaxLeaseDuration limits how long a lease is renewed automatically. The default is 10 minutes.
	MaxLeaseDuration time.Duration

	// Logger receives connection state changes. Nothing is logged if it is nil.
	Logger *slog.Logger
}

const (
	defaultStagingBytes     = 64 << 20
	defaultReadBufferBytes  = 1 << 30
	defaultDialTimeout      = 2 * time.Second
	defaultMaxLeaseDuration = 10 * time.Minute
)

// withDefaults returns a copy of c with defaults in place of zero values, and with Ranks sorted.
func (c Config) withDefaults() Config {
	if c.Address != "" && c.StagingBytes == 0 {
		c.StagingBytes = defaultStagingBytes
	}

	c.ReadBufferBytes = cmp.Or(c.ReadBufferBytes, defaultReadBufferBytes)
	c.CallTimeout = cmp.Or(c.CallTimeout, conn.DefaultCallTimeout)
	c.StallTimeout = cmp.Or(c.StallTimeout, conn.DefaultStallTimeout)
	c.DialTimeout = cmp.Or(c.DialTimeout, defaultDialTimeout)
	c.MaxLeaseDuration = cmp.Or(c.MaxLeaseDuration, defaultMaxLeaseDuration)

	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}

	c.GroupSecret = slices.Clone(c.GroupSecret)
	c.Ranks = slices.Compact(slices.Sorted(slices.Values(c.Ranks)))
	return c
}

func (c *Config) endpoint() conn.Endpoint {
	return conn.Endpoint{
		Socket:  c.Socket,
		Address: c.Address,
		TLS:     c.TLS,
		Token:   c.Token,
		Dialer:  c.Dial,
	}
}

// validate reports all invalid fields at once.
func (c *Config) validate() error {
	errs := []error{c.endpoint().Validate()}
	addError := func(format string, args ...any) {
		errs = append(errs, fmt.Errorf("client config: "+format+": %w", append(args, paging.ErrInvalid)...))
	}

	for name, s := range map[string]string{"Engine": c.Engine, "EngineVersion": c.EngineVersion, "Group": c.Group} {
		if len(s) > wire.MaxNameBytes {
			addError("%s has %d bytes, at most %d", name, len(s), wire.MaxNameBytes)
		}
	}

	secretBytes := len(c.GroupSecret)
	if (c.Group != "" || secretBytes > 0) && (secretBytes < wire.MinSecretBytes || secretBytes > wire.MaxSecretBytes) {
		addError("GroupSecret has %d bytes, want %d to %d", secretBytes, wire.MinSecretBytes, wire.MaxSecretBytes)
	}
	if c.Group == "" && len(c.GroupSecret) > 0 {
		addError("GroupSecret requires Group")
	}

	if c.StagingBytes < 0 || c.ReadBufferBytes < 0 {
		addError("StagingBytes and ReadBufferBytes must not be negative")
	}
	if c.PrefillRate != 0 && (!(c.PrefillRate >= 1) || math.IsInf(c.PrefillRate, 0)) { // also rejects NaN
		addError("PrefillRate is %v, want at least 1 token per second, or 0 if unknown", c.PrefillRate)
	}
	if c.CallTimeout < 0 || c.StallTimeout < 0 || c.DialTimeout < 0 || c.MaxLeaseDuration < 0 {
		addError("timeouts must not be negative")
	}
	return errors.Join(errs...)
}
