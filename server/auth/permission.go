package auth

import (
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/server/internal/loglimit"
)

// Permission is what a gRPC method or an HTTP route requires of its caller. The zero value
// denies every caller.
type Permission uint8

// Permissions. An administrator is root or the socket's owner on the Unix socket, or has the
// operator or read-only role.
const (
	Public        Permission = iota + 1 // anyone
	Authenticated                       // anyone with valid credentials
	UsePages                            // a tenant's engines and operators, for that tenant only
	ReadTenant                          // a tenant's callers, and administrators for any tenant
	WriteTenant                         // like ReadTenant, except for the read-only role
	ReadAdmin                           // administrators
	WriteAdmin                          // like ReadAdmin, except for the read-only role
)

// ActsForTenant reports whether p is for the calls of engines and routers, which concern one tenant's data.
func (p Permission) ActsForTenant() bool { return p == UsePages || p == ReadTenant || p == WriteTenant }

// Check returns paging.ErrDenied, with advice on how to get access, unless the caller has
// permission p.
func (c Caller) Check(p Permission) error {
	switch {
	case p == Public, p == Authenticated && !c.Anonymous():
		return nil
	case p == 0:
		return denied("this call has no access rule")
	case p.isAdmin() && !c.Admin && c.hasToken:
		return denied("this call requires the operator or read-only role, but the token is for an engine of "+
			"tenant %s; %s", c.Tenant, tokenAdvice)
	case p.isAdmin() && !c.Admin:
		return denied("this call requires root, the socket's owner, or the operator or read-only role; " +
			"if the node has an admin-socket, root and the owner must connect there")
	case c.Node != "":
		return denied("the certificate identifies node %s; this call requires a client certificate or a token", c.Node)
	case c.Role == RoleReadOnly && p == UsePages:
		return denied("the read-only role cannot access pages")
	case c.Role == RoleReadOnly && (p == WriteTenant || p == WriteAdmin):
		if c.hasToken {
			return denied("this call requires the operator role, but the token is read-only; %s", tokenAdvice)
		}
		return denied("this call requires the operator role, but the caller is read-only")
	case c.Tenant != "", c.Admin && p != UsePages:
		return nil
	case c.Local:
		return denied("uid %d belongs to no tenant; send a token, or add it to a tenant's uids", c.UID)
	}
	return denied("this call requires a token or a client certificate with a tenant")
}

// isAdmin reports whether only administrators have the permission.
func (p Permission) isAdmin() bool { return p == ReadAdmin || p == WriteAdmin }

// denialLogInterval is how often the denied administrative calls of one caller are logged.
const denialLogInterval = 10 * time.Second

// Denials counts denied calls and logs the administrative ones. It is safe for concurrent use.
type Denials struct {
	log        *slog.Logger
	all, admin atomic.Uint64

	mu      sync.Mutex
	limiter loglimit.Limiter
}

// NewDenials returns a Denials that writes to log.
func NewDenials(log *slog.Logger) *Denials {
	return &Denials{log: log, limiter: loglimit.Limiter{Interval: denialLogInterval}}
}

// Record notes that a call that needs permission p was denied. source is the caller's address.
func (d *Denials) Record(c Caller, source, call string, p Permission, reason error) {
	d.all.Add(1)
	if !p.isAdmin() {
		return
	}
	d.admin.Add(1)

	// Rate-limit the log per caller, so that a flood from one caller does not hide the others. The
	// key excludes the source and the call, which a caller can vary at will.
	d.mu.Lock()
	suppressed, allowed := d.limiter.Allow(c.String(), time.Now())
	d.mu.Unlock()
	if allowed {
		d.log.Warn("denied an admin call", "call", call, "caller", c.String(), "source", source, "error", reason,
			"suppressed", suppressed)
	}
}

// Counts returns the number of denied calls, and how many of them were administrative.
func (d *Denials) Counts() (all, admin uint64) { return d.all.Load(), d.admin.Load() }
