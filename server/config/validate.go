package config

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/nvme"
)

// This file validates a Config. Each validateX method checks one group of settings and adds its
// errors to a shared list, so that the operator sees all mistakes at once.

// Limits on settings.
const (
	minRAMBytes        = 1 << 20
	minNVMeBytes       = 16 << 20
	minIndexBytes      = 1 << 20
	minRequestBytes    = 16 << 20
	maxConnections     = 1 << 20
	minHBMBytes        = 16 << 20
	maxSocketPath      = 106 // fits sockaddr_un with the temporary "~" suffix
	maxTenants         = 1024
	maxTenantName      = 64
	minTokenBytes      = 16
	maxAttachments     = 4096
	maxCallsInFlight   = 1 << 16
	maxShutdownTimeout = 10 * time.Minute
	maxFlushAfter      = 24 * time.Hour
	maxNUMANode        = 1023
	maxNodeName        = 64
	maxTenantSessions  = 4 << 20 // the directory's capacity
	maxClaimsGrace     = 7 * 24 * time.Hour
	minElectionTimeout = 50 * time.Millisecond
	maxFailureTimeout  = time.Minute
)

// problems collects validation errors.
type problems []error

// add records an error for the named setting.
func (p *problems) add(name, format string, args ...any) {
	*p = append(*p, fmt.Errorf(name+": "+format+": %w", append(args, paging.ErrInvalid)...))
}

// Validate applies the defaults and reports every invalid setting at once, as paging.ErrInvalid. It
// does no I/O.
func (c Config) Validate() error {
	c = c.WithDefaults()
	var p problems
	c.validateSizes(&p)
	c.validateDisks(&p)
	c.validateObjectStore(&p)
	c.validateSockets(&p)
	c.validateTimeoutsAndLimits(&p)
	c.validateListeners(&p)
	c.validateTenants(&p)
	c.validateCluster(&p)
	return errors.Join(p...)
}

func (c *Config) validateSizes(p *problems) {
	validRAM := c.RAMBytes >= minRAMBytes
	if !validRAM {
		p.add("ram", "%v is below the minimum of %v", c.RAMBytes, units.Size(minRAMBytes))
	}

	switch {
	case c.NVMeBytes < 0:
		p.add("nvme", "is negative")
	case c.NVMeBytes > 0 && c.Dir == "":
		p.add("nvme", "%v requires a data directory; set dir, or set nvme to 0", c.NVMeBytes)
	case c.NVMeBytes > 0 && c.NVMeBytes < minNVMeBytes:
		p.add("nvme", "%v is below the minimum of %v", c.NVMeBytes, units.Size(minNVMeBytes))
	}

	switch {
	case c.HBMBytes < 0:
		p.add("hbm", "is negative")
	case c.HBMBytes > 0 && c.HBMBytes < minHBMBytes:
		p.add("hbm", "%v is below the minimum of %v", c.HBMBytes, units.Size(minHBMBytes))
	}

	if _, err := c.ParseDevices(); err != nil {
		p.add("device", "%v", err)
	}

	// The default and the limit of staging derive from ram, so an invalid ram must not be
	// reported again under that name.
	if validRAM && (c.StagingBytes < paging.UnitBytes || c.StagingBytes > c.RAMBytes) {
		p.add("staging", "%v must be between %v and ram (%v)", c.StagingBytes, units.Size(paging.UnitBytes), c.RAMBytes)
	}
	if c.IndexBytes < minIndexBytes {
		p.add("index-memory", "%v is below the minimum of %v", c.IndexBytes, units.Size(minIndexBytes))
	}
	if c.RequestBytes < minRequestBytes {
		p.add("request-memory", "%v is below the minimum of %v", c.RequestBytes, units.Size(minRequestBytes))
	}

	for i, node := range c.NUMANodes {
		if node < 0 || node > maxNUMANode {
			p.add("numa-node", "%d: want a node listed in /sys/devices/system/node", node)
		}
		if slices.Contains(c.NUMANodes[:i], node) {
			p.add("numa-node", "%d is given twice", node)
		}
	}
}

func (c *Config) validateDisks(p *problems) {
	if len(c.NVMeDirs) > 0 && c.isRAMOnly() {
		p.add("nvme", "0 disables all disks, but nvme-dir is set; remove one of the two")
	} else if len(c.NVMeDirs) > 0 && c.Dir == "" {
		p.add("nvme-dir", "requires a data directory for the node identity; set dir")
	}
	if len(c.NVMeDirs) > tier.MaxDisks {
		p.add("nvme-dir", "%d disks, at most %d", len(c.NVMeDirs), tier.MaxDisks)
	}
	for _, path := range c.DiskPaths() {
		if !utf8.ValidString(path) { // it becomes a metric label
			p.add("nvme-dir", "%q is not valid UTF-8", path)
		}
	}

	if c.NVMeReadDepth < 1 || c.NVMeReadDepth > nvme.MaxDepth {
		p.add("nvme-read-depth", "%d: want 1 to %d", c.NVMeReadDepth, nvme.MaxDepth)
	}
	if c.NVMeWriteDepth < 1 || c.NVMeWriteDepth > nvme.MaxDepth {
		p.add("nvme-write-depth", "%d: want 1 to %d", c.NVMeWriteDepth, nvme.MaxDepth)
	}
	if c.NVMeWriteBudget < 0 {
		p.add("nvme-write-budget", "is negative")
	}
}

func (c *Config) validateSockets(p *problems) {
	for _, s := range [...]struct{ name, path string }{
		{"socket", c.Socket}, {"fd-socket", c.FDSocket}, {"admin-socket", c.AdminSocket},
	} {
		if len(s.path) > maxSocketPath {
			p.add(s.name, "the path has %d bytes, but Unix sockets allow only %d; choose a shorter one with --%s",
				len(s.path), maxSocketPath, s.name)
		}
	}

	if c.Socket == c.FDSocket {
		p.add("fd-socket", "must differ from socket")
	}
	if c.AdminSocket == c.Socket || c.AdminSocket == c.FDSocket {
		p.add("admin-socket", "must differ from socket and fd-socket")
	}
}

func (c *Config) validateTimeoutsAndLimits(p *problems) {
	for _, t := range [...]struct {
		name            string
		d               time.Duration
		lowest, highest time.Duration
	}{
		{"shutdown-timeout", c.ShutdownTimeout, 100 * time.Millisecond, maxShutdownTimeout},
		{"flush-after", c.FlushAfter, time.Millisecond, maxFlushAfter},
	} {
		if t.d < t.lowest || t.d > t.highest {
			p.add(t.name, "%v: want %v to %v", t.d, t.lowest, t.highest)
		}
	}

	if c.MaxConnections < 1 || c.MaxConnections > maxConnections {
		p.add("max-connections", "%d: want 1 to %d", c.MaxConnections, maxConnections)
	}
	if c.MaxAttachments < 1 || c.MaxAttachments > maxAttachments {
		p.add("max-attachments", "%d: want 1 to %d", c.MaxAttachments, maxAttachments)
	}
	if c.MaxCallsInFlight < 1 || c.MaxCallsInFlight > maxCallsInFlight {
		p.add("max-calls-in-flight", "%d: want 1 to %d", c.MaxCallsInFlight, maxCallsInFlight)
	}
}

func (c *Config) validateListeners(p *problems) {
	if (c.TLS.Cert == "") != (c.TLS.Key == "") {
		p.add("tls", "cert and key must be set together")
	}
	if c.TLS.CA != "" && c.TLS.Cert == "" {
		p.add("tls.ca", "requires tls.cert and tls.key")
	}
	if c.TLS.ClientAuth && c.TLS.CA == "" {
		p.add("tls.client-auth", "requires tls.ca")
	}
	if c.HTTPSListen != Off && c.TLS.Cert == "" {
		p.add("https-listen", "requires tls.cert and tls.key")
	}

	// Check the listeners' names and addresses, then that each listener is adequately protected.
	for _, name := range c.InsecureListeners {
		if !slices.Contains(listenerNames, name) {
			p.add("insecure-listener", "%q: want one of %s", name, strings.Join(listenerNames, ", "))
		}
	}
	for _, l := range [...]struct{ name, addr string }{
		{"listen", c.Listen}, {"https-listen", c.HTTPSListen},
		{"http-listen", c.HTTPListen}, {"metrics-listen", c.MetricsListen},
	} {
		if _, err := IsLoopback(l.addr); err != nil && l.addr != Off {
			p.add(l.name, "%q: %v", l.addr, err)
		}
	}
	*p = append(*p, c.CheckExposure(Membership{Member: c.WantsCluster(), HasPeers: c.Join != ""}))

	// Check the observability settings.
	if c.Pprof && c.HTTPListen == Off && c.HTTPSListen == Off {
		p.add("pprof", "requires http-listen or https-listen")
	}
	if c.OTLPEndpoint != "" {
		if _, _, err := net.SplitHostPort(c.OTLPEndpoint); err != nil {
			p.add("otlp-endpoint", "%q: want host:port", c.OTLPEndpoint)
		}
	}
}

// WantsCluster reports whether Bootstrap or Join is set.
func (c *Config) WantsCluster() bool { return c.Bootstrap || c.Join != "" }

func (c *Config) validateCluster(p *problems) {
	if c.WantsCluster() && c.Dir == "" {
		p.add("dir", "required for a cluster member")
	}
	if c.Bootstrap && c.Join != "" {
		p.add("bootstrap", "cannot be combined with join")
	}

	// If bootstrap stayed in the configuration of a real cluster, a node that lost its data
	// directory would create a second cluster.
	if local, err := IsLoopback(cmp.Or(c.PeerAdvertise, c.PeerListen)); c.Bootstrap && err == nil && !local {
		p.add("bootstrap", "is only for loopback clusters; give every node the same join addresses and run "+
			"kvtier cluster init once")
	}
	if len(c.Name) > maxNodeName {
		p.add("name", "%d bytes, at most %d", len(c.Name), maxNodeName)
	}

	if strings.ContainsFunc(c.Name, func(r rune) bool { return !unicode.IsPrint(r) }) {
		p.add("name", "%q contains unprintable characters", c.Name)
	}

	// Collect the cluster addresses by setting name, then check the syntax of each.
	addresses := map[string]string{"peer-listen": c.PeerListen, "gossip-listen": c.GossipListen}
	for name, addr := range map[string]string{
		"advertise": c.Advertise, "peer-advertise": c.PeerAdvertise, "gossip-advertise": c.GossipAdvertise,
	} {
		if addr == "" {
			continue
		}
		if host := hostOf(addr); isWildcard(host) {
			p.add(name, "%q is not a specific host and port", addr)
			continue
		}
		addresses[name] = addr
	}

	if c.Advertise != "" && c.Listen == Off {
		p.add("advertise", "requires listen")
	}

	for i, addr := range c.Seeds() {
		addresses[fmt.Sprintf("join[%d]", i)] = addr
	}

	for _, name := range slices.Sorted(maps.Keys(addresses)) {
		_, err := IsLoopback(addresses[name])
		switch {
		case err != nil:
			p.add(name, "%q: %v", addresses[name], err)
		case strings.HasPrefix(name, "gossip-") && !hasIPHost(addresses[name]):
			p.add(name, "%q: want an IP address and a port", addresses[name])
		}
	}

	// Check the ranges of the cluster's limits and timeouts.
	if c.MaxSessions < 0 || c.MaxSessions > maxTenantSessions {
		p.add("max-sessions", fmt.Sprintf("is not between 0 and %d", maxTenantSessions))
	}
	if c.MaxClaims < 0 {
		p.add("max-claims", "is negative")
	}
	if c.ClaimsGrace < time.Second || c.ClaimsGrace > maxClaimsGrace {
		p.add("claims-grace", "%v: want 1s to %v", c.ClaimsGrace, maxClaimsGrace)
	}
	if c.DirectoryOnly && c.NeverVote {
		p.add("directory-only", "a node without pages exists only to vote; remove never-vote")
	}
	if c.RemoveAfterStop != 0 && c.RemoveAfterStop < time.Second {
		p.add("remove-after-stop", "%v: want 0, or at least 1s", c.RemoveAfterStop)
	}
	if c.ElectionTimeout < minElectionTimeout || c.ElectionTimeout > maxFailureTimeout {
		p.add("election-timeout", "%v: want %v to %v", c.ElectionTimeout, minElectionTimeout, maxFailureTimeout)
	}
	if c.PeerTimeout < time.Second || c.PeerTimeout > maxFailureTimeout {
		p.add("peer-timeout", "%v: want 1s to %v", c.PeerTimeout, maxFailureTimeout)
	}
	if c.PeerConnections < 0 || c.PeerConnections > MaxPeerConnections {
		p.add("peer-connections", "%d: want 0 to %d", c.PeerConnections, MaxPeerConnections)
	}
}

// Seeds returns the addresses in Join.
func (c *Config) Seeds() []string {
	if c.Join == "" {
		return nil
	}
	seeds := strings.Split(c.Join, ",")
	for i := range seeds {
		seeds[i] = strings.TrimSpace(seeds[i])
	}
	return seeds
}

// hasIPHost reports whether addr is a host:port whose host is an IP address.
func hasIPHost(addr string) bool {
	host, _, err := net.SplitHostPort(addr)
	return err == nil && net.ParseIP(host) != nil
}

// IsLoopback reports whether addr, a host:port, is reachable only from this machine.
func IsLoopback(addr string) (bool, error) {
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return false, errors.New("want host:port")
	}
	if n, err := strconv.ParseUint(port, 10, 16); err != nil {
		return false, fmt.Errorf("port %q: want a number up to 65535", port)
	} else if n == 0 && host == "" {
		return false, errors.New("has neither a host nor a port")
	}

	if host == "localhost" {
		return true, nil
	}
	ip := net.ParseIP(host)
	return ip != nil && ip.IsLoopback(), nil
}

// validateMaxAge checks one setting. Ages are kept in whole seconds, and blocks may expire two seconds early.
func validateMaxAge(p *problems, name string, age time.Duration) {
	const lowest, highest = 3 * time.Second, 365 * 24 * time.Hour
	if age != 0 && (age < lowest || age > highest || age%time.Second != 0) {
		p.add(name, "%v: want whole seconds from %v to %v, or 0", age, lowest, highest)
	}
}

func (c *Config) validateTenants(p *problems) {
	validateMaxAge(p, "max-age", c.MaxAge)
	if len(c.Tenants) > maxTenants {
		p.add("tenants", "%d tenants, at most %d", len(c.Tenants), maxTenants)
		return
	}

	// If it could stay set, no-tenants would open the node as soon as the last tenant is removed.
	if c.NoTenants && len(c.Tenants) > 0 {
		p.add("no-tenants", "cannot be combined with tenants")
	}

	// auth.FairLimiter reserves half of each limit in equal shares, and no share may be zero.
	if lowest := 2 * (len(c.Tenants) + 1); len(c.Tenants) > 1 {
		for name, n := range map[string]int{
			"max-attachments": c.MaxAttachments, "max-calls-in-flight": c.MaxCallsInFlight,
		} {
			if n < lowest {
				p.add(name, "%d is too low for %d tenants: want at least %d", n, len(c.Tenants), lowest)
			}
		}
	}

	// Tenant names, their tags, UIDs and token secrets must be unique across all tenants.
	names := map[paging.TenantTag]string{}
	uids := map[uint32]string{}
	secrets := map[string]bool{}
	for i := range c.Tenants {
		t := &c.Tenants[i]
		path := fmt.Sprintf("tenants[%d]", i)
		if !validName(t.Name) {
			p.add(path+".name", "%q: want 1 to %d letters, digits, '-', '_' or '.'", t.Name, maxTenantName)
		}
		tag := paging.TagOfTenant(t.Name)
		if other, taken := names[tag]; taken && other == t.Name {
			p.add(path+".name", "duplicate tenant %q", t.Name)
		} else if taken {
			p.add(path+".name", "%q has the same 32-bit hash as tenant %q; rename one of them", t.Name, other)
		}

		names[tag] = t.Name
		validateMaxAge(p, path+".max-age", t.MaxAge)
		if t.RAMOnly && t.NVMeBytes != 0 {
			p.add(path+".nvme", "cannot be combined with ram-only")
		}
		if len(t.UIDs) > 0 && c.AdminSocket != "" {
			p.add(path+".uids", "with admin-socket, a UID does not identify an engine; use tokens")
		}
		for _, uid := range t.UIDs {
			if other, taken := uids[uid]; taken {
				p.add(path+".uids", "uid %d already belongs to tenant %q", uid, other)
			}
			uids[uid] = t.Name
		}

		t.validateTokens(p, path, secrets)
		if t.RAMBytes < 0 || t.RAMBytes > c.RAMBytes {
			p.add(path+".ram", "%v is more than ram, %v", t.RAMBytes, c.RAMBytes)
		}
		if t.HBMBytes < 0 || t.HBMBytes > c.HBMBytes {
			p.add(path+".hbm", "%v is more than hbm, %v", t.HBMBytes, c.HBMBytes)
		}

		// A node without disks ignores the quota, so that it can share its tenants' settings with other nodes.
		if t.NVMeBytes < 0 || (t.NVMeBytes > c.TotalDiskBytes() && !c.isRAMOnly()) {
			p.add(path+".nvme", "%v is more than nvme, %v", t.NVMeBytes, c.TotalDiskBytes())
		}
	}
}

// validateTokens checks the tenant's tokens. path names the tenant in errors. secrets holds the
// secrets seen so far, and this tenant's are added to it.
func (t *Tenant) validateTokens(p *problems, path string, secrets map[string]bool) {
	for j, tok := range t.Tokens {
		name := fmt.Sprintf("%s.tokens[%d]", path, j)
		if tok.Name != "" && !validName(tok.Name) {
			p.add(name+".name", "%q: want 1 to 64 letters, digits, '-', '_' or '.'", tok.Name)
		}

		switch {
		case tok.Disabled != "":
		case len(tok.Secret) < minTokenBytes || strings.TrimSpace(tok.Secret) != tok.Secret:
			p.add(name, "the secret must have at least %d characters and no surrounding whitespace", minTokenBytes)
		case secrets[tok.Secret]:
			p.add(name, "the secret is already used by another token")
		}

		secrets[tok.Secret] = true
		if _, err := auth.ParseRole(tok.Role); err != nil {
			p.add(name+".role", "%q: want engine, operator or read-only", tok.Role)
		}
	}
}

// validName reports whether s is a valid tenant or token name.
func validName(s string) bool {
	if s == "" || len(s) > maxTenantName {
		return false
	}
	for _, r := range s {
		if (r < 'a' || r > 'z') && (r < 'A' || r > 'Z') && (r < '0' || r > '9') && !strings.ContainsRune("-_.", r) {
			return false
		}
	}
	return true
}
