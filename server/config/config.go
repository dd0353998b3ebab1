package config

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/datadir"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/nvme"
)

// Off disables a listener when used as its address.
const Off = "off"

// Config is the configuration of a node. A zero field means the default, see WithDefaults. The help
// text in settings.go describes each field.
type Config struct {
	// Paths. Without Dir the node has no disk tier and gets a new identity at every start.
	Dir         string `yaml:"dir"`
	Socket      string `yaml:"socket"`
	FDSocket    string `yaml:"fd-socket"`
	SocketGroup string `yaml:"socket-group"`
	AdminSocket string `yaml:"admin-socket"`

	// TCP addresses, as host:port. Port 0 in an advertised address means the listener's port.
	Listen        string `yaml:"listen"`
	Advertise     string `yaml:"advertise"`
	HTTPListen    string `yaml:"http-listen"`
	HTTPSListen   string `yaml:"https-listen"`
	MetricsListen string `yaml:"metrics-listen"`

	// Tiers. The RAM and HBM budgets include the engines' staging memory.
	RAMBytes     units.Size    `yaml:"ram"`
	HBMBytes     units.Size    `yaml:"hbm"`
	Devices      []string      `yaml:"device"`
	IndexBytes   units.Size    `yaml:"index-memory"`
	Policy       string        `yaml:"policy"`
	FlushAfter   time.Duration `yaml:"flush-after"`
	MaxAge       time.Duration `yaml:"max-age"`
	StagingBytes units.Size    `yaml:"staging"`
	HugePages    bool          `yaml:"huge-pages"`
	SealMemory   bool          `yaml:"seal-memory"`
	NUMANodes    []int         `yaml:"numa-node"`

	// Disks. Sizes and depths are per disk.
	NVMeBytes       units.Size `yaml:"nvme"`
	NVMeDirs        []string   `yaml:"nvme-dir"` // see DiskPaths
	NVMeReadDepth   int        `yaml:"nvme-read-depth"`
	NVMeWriteDepth  int        `yaml:"nvme-write-depth"`
	NVMeWriteBudget units.Size `yaml:"nvme-write-budget"` // bytes per day

	// The object store, which all nodes of a cluster share.
	ObjectStore          string        `yaml:"object-store"` // URL; empty for none
	ObjectStoreBytes     units.Size    `yaml:"object-store-size"`
	ObjectStoreEpoch     uint32        `yaml:"object-store-epoch"`
	ObjectStoreBandwidth units.Size    `yaml:"object-store-bandwidth"` // bytes per second
	ObjectStoreUpload    string        `yaml:"object-store-upload"`
	ObjectStoreKey       string        `yaml:"object-store-key"` // file path
	ObjectStoreRequests  int           `yaml:"object-store-requests"`
	ObjectStorePoll      time.Duration `yaml:"object-store-poll"`

	// Limits and timeouts.
	ShutdownTimeout  time.Duration `yaml:"shutdown-timeout"`
	MaxConnections   int           `yaml:"max-connections"`
	MaxAttachments   int           `yaml:"max-attachments"`
	MaxCallsInFlight int           `yaml:"max-calls-in-flight"`
	RequestBytes     units.Size    `yaml:"request-memory"`

	// Security. Without Tenants, every caller belongs to the tenant "default", unless Closed is set.
	Tenants           []Tenant `yaml:"tenants"`
	NoTenants         bool     `yaml:"no-tenants"`
	TLS               TLS      `yaml:"tls"`
	InsecureListeners []string `yaml:"insecure-listener"`

	// Cluster. The node is standalone unless Bootstrap or Join is set or Dir records a cluster.
	Name               string        `yaml:"name"`
	Bootstrap          bool          `yaml:"bootstrap"`
	NeverVote          bool          `yaml:"never-vote"`
	DirectoryOnly      bool          `yaml:"directory-only"`
	RemoveAfterStop    time.Duration `yaml:"remove-after-stop"`
	Join               string        `yaml:"join"` // comma-separated peer addresses
	PeerListen         string        `yaml:"peer-listen"`
	PeerAdvertise      string        `yaml:"peer-advertise"`
	PeerLinks          []string      `yaml:"peer-links"` // see LinkAddresses
	RDMA               bool          `yaml:"rdma"`
	GossipListen       string        `yaml:"gossip-listen"`
	GossipAdvertise    string        `yaml:"gossip-advertise"`
	GossipKey          string        `yaml:"gossip-key"` // file path
	MaxClaims          int           `yaml:"max-claims"`
	ClaimsGrace        time.Duration `yaml:"claims-grace"`
	ElectionTimeout    time.Duration `yaml:"election-timeout"`
	PeerTimeout        time.Duration `yaml:"peer-timeout"`
	PeerConnections    int           `yaml:"peer-connections"`
	MaxSessions        int           `yaml:"max-sessions"`
	MigrationBandwidth units.Size    `yaml:"migration-bandwidth"` // bytes per second
	SpillBandwidth     units.Size    `yaml:"spill-bandwidth"`     // bytes per second; 0 turns spilling off

	// Observability. The log settings are for the program that creates the logger.
	OTLPEndpoint string `yaml:"otlp-endpoint"`
	Pprof        bool   `yaml:"pprof"`
	LogLevel     string `yaml:"log-level"`
	LogFormat    string `yaml:"log-format"`

	// AuthTimeout is how long a connection may stay open without valid credentials. It is not a setting.
	AuthTimeout time.Duration `yaml:"-"`

	// IdleDir holds the dir setting of a standalone node with nvme 0, whose Dir is empty. Only purges use it.
	IdleDir string `yaml:"-"`

	// BesideEngine means that "kvtier run" has started the node, which then yields memory and disk space to the
	// engine. It is not a setting.
	BesideEngine bool `yaml:"-"`

	// Closed means that the node's last tenant was removed, so it admits no engine. See DetectClosed.
	Closed bool `yaml:"-"`

	// Origins maps the keys that were set explicitly to "file", "env" or "flag". It is for display,
	// and distinguishes an explicit nvme of 0 from the default.
	Origins map[string]string `yaml:"-"`
}

// Tenant is an isolation domain: no other tenant can see its pages. The help tags are used for the
// configuration reference.
type Tenant struct {
	Name      string     `yaml:"name" help:"1 to 64 letters, digits, '-', '_' or '.'"`
	UIDs      []uint32   `yaml:"uids" help:"local users that act as this tenant on the Unix socket"`
	Tokens    []Token    `yaml:"tokens" help:"bearer tokens of this tenant"`
	RAMBytes  units.Size `yaml:"ram" help:"RAM that is guaranteed to the tenant, and its limit (default: a fair share of the rest)"`
	NVMeBytes units.Size `yaml:"nvme" help:"disk space that is guaranteed to the tenant, and its limit, over all disks"`
	HBMBytes  units.Size `yaml:"hbm" help:"HBM that is guaranteed to the tenant, and its limit, on each device"`

	WritableMemory bool `yaml:"writable-memory" help:"leave the write seal off the tenant's RAM, as most GPU drivers need for DMA; a change needs a restart"`

	MaxAge  time.Duration `yaml:"max-age" help:"time after its last use at which a block expires and is then erased (default: the node's max-age)"`
	RAMOnly bool          `yaml:"ram-only" help:"keep the tenant's blocks off all disks and out of the object store"`
}

// Token is a bearer token.
type Token struct {
	Name       string `yaml:"name" help:"optional name shown in the audit log"`
	Secret     string `yaml:"secret" help:"the token, at least 16 characters"`
	SecretFile string `yaml:"secret-file" help:"file that holds the token, instead of secret; relative to the configuration file"`
	Role       string `yaml:"role" help:"engine (default), operator or read-only"`

	// SecretPath is SecretFile, resolved against the configuration file's directory.
	SecretPath string `yaml:"-"`

	// Disabled is why SecretFile holds no usable token, or empty.
	Disabled string `yaml:"-"`
}

// TLS holds the paths of the node's PEM files. TLS is disabled if Cert is empty.
type TLS struct {
	Cert       string `yaml:"cert"`
	Key        string `yaml:"key"`
	CA         string `yaml:"ca"`
	ClientAuth bool   `yaml:"client-auth"` // require a client certificate signed by CA
}

// Defaults.
const (
	SystemSocket            = "/run/kvtier/kvtier.sock"
	defaultRAMBytes         = 4 << 30
	defaultNVMeBytes        = 16 << 30
	defaultStagingBytes     = 64 << 20
	defaultShutdownTimeout  = 30 * time.Second
	defaultAuthTimeout      = 10 * time.Second
	defaultMaxConnections   = 1024
	defaultMaxAttachments   = 256
	defaultMaxCallsInFlight = 1024
	defaultHTTPListen       = "127.0.0.1:7445"
	defaultPeerListen       = "127.0.0.1:7441"
	defaultGossipListen     = "127.0.0.1:7442"
	defaultClaimsGrace      = 10 * time.Minute
	minDefaultIndexBytes    = 512 << 20
	minDefaultRequestBytes  = 128 << 20
	requestRAMDivisor       = 32   // RequestBytes defaults to at least 1/32 of RAMBytes
	indexRAMDivisor         = 32   // IndexBytes defaults to at least 1/32 of RAMBytes
	indexDiskDivisor        = 4096 // IndexBytes defaults to at least 1/4096 of all disks
	prefetchDivisor         = 16   // prefetches in flight may take 1/16 of RAMBytes
	stagingDivisor          = 8    // one attachment may stage at most 1/8 of RAMBytes
)

// HasDefaultStaging reports whether StagingBytes is the default of a large node.
func (c *Config) HasDefaultStaging() bool { return c.StagingBytes == defaultStagingBytes }

// MaxStagingBytes returns the staging limit of one attachment.
func (c *Config) MaxStagingBytes() units.Size { return c.RAMBytes / stagingDivisor }

// MaxPrefetchBytes returns the limit on the prefetches in flight.
func (c *Config) MaxPrefetchBytes() units.Size { return c.RAMBytes / prefetchDivisor }

// KeepFreePercent returns the share of a file system that the disk tier leaves free when it grows.
func (c *Config) KeepFreePercent() int64 {
	if c.BesideEngine {
		return 5
	}
	return 0
}

// IsOpen reports whether callers without credentials act as the default tenant.
func (c *Config) IsOpen() bool { return len(c.Tenants) == 0 && !c.Closed }

// WritableTenants returns the tenants whose RAM lacks the write seal.
func (c *Config) WritableTenants() (names []string) {
	if c.SealMemory {
		return nil
	}
	if c.IsOpen() {
		return []string{auth.DefaultTenant}
	}
	for _, t := range c.Tenants {
		if t.WritableMemory {
			names = append(names, t.Name)
		}
	}
	return names
}

// MayUseReservedPages reports whether the RAM tier asks for hugetlb memory, which needs the write seal.
func (c *Config) MayUseReservedPages() bool { return c.HugePages && len(c.WritableTenants()) == 0 }

// TenantsMarker returns the path of the file which records that the node has had tenants.
func (c *Config) TenantsMarker() string { return c.statePath(datadir.TenantsMarker) }

// StoreEpochFile returns the path of the file which records that the node has used an object store.
func (c *Config) StoreEpochFile() string { return c.statePath(datadir.StoreEpochFile) }

// statePath returns the path of a file in the data directory or, if there is none, beside the socket.
func (c *Config) statePath(name string) string {
	if c.Dir == "" {
		return cmp.Or(c.Socket, SystemSocket) + "." + name
	}
	return filepath.Join(c.Dir, name)
}

// DetectClosed sets Closed if the node has had tenants, has none now, and NoTenants does not open it.
func (c *Config) DetectClosed() {
	_, err := os.Lstat(c.TenantsMarker())
	c.Closed = err == nil && len(c.Tenants) == 0 && !c.NoTenants
}

// AccessWarnings returns one line for each disabled token, and one if the node is closed.
func (c *Config) AccessWarnings() (lines []string) {
	if c.Closed {
		lines = append(lines, "the last tenant was removed, so no engine is admitted; "+
			"add a tenant, or restart with no-tenants to admit every caller")
	}
	for _, t := range c.Tenants {
		for _, token := range t.Tokens {
			if token.Disabled != "" {
				lines = append(lines, fmt.Sprintf("a token of tenant %s is disabled: %s; restore the file, "+
					"or remove the token from the configuration", t.Name, token.Disabled))
			}
		}
	}
	return lines
}

// Quotas returns every tenant's share of the tiers.
func (c *Config) Quotas() map[string]tier.Quota {
	quotas := make(map[string]tier.Quota, len(c.Tenants))
	for _, t := range c.Tenants {
		quotas[t.Name] = tier.Quota{
			RAMBytes:    int64(t.RAMBytes),
			DiskBytes:   int64(t.NVMeBytes),
			DeviceBytes: int64(t.HBMBytes),
			MaxAge:      cmp.Or(t.MaxAge, c.MaxAge),
			RAMOnly:     t.RAMOnly,
		}
	}
	if c.IsOpen() && c.MaxAge > 0 {
		quotas[auth.DefaultTenant] = tier.Quota{MaxAge: c.MaxAge}
	}
	return quotas
}

// CapacityOf returns the most bytes of pages that a tenant can store without the node's peers. A tenant
// without quotas may get less, because it shares the tiers with other tenants.
func (c *Config) CapacityOf(tenant string) units.Size {
	var t Tenant
	if i := slices.IndexFunc(c.Tenants, func(t Tenant) bool { return t.Name == tenant }); i >= 0 {
		t = c.Tenants[i]
	}

	capacity := cmp.Or(t.RAMBytes, c.RAMBytes)
	if t.RAMOnly {
		return capacity
	}
	if disks := c.TotalDiskBytes(); disks > 0 {
		capacity += cmp.Or(t.NVMeBytes, disks)
	}

	// With the other upload policy, a block reaches the object store only after it has hit in a local tier.
	if c.ObjectStore != "" && c.UploadPolicy() == tier.UploadWritten {
		capacity += c.ObjectStoreBytes
	}
	return capacity
}

// DiskPaths returns the directory of each disk: NVMeDirs, or else one under Dir. It is empty without
// an NVMe tier.
func (c *Config) DiskPaths() (paths []string) {
	if c.Dir == "" || c.NVMeBytes == 0 {
		return nil
	}
	if len(c.NVMeDirs) == 0 {
		return []string{filepath.Join(c.Dir, datadir.NVMeDir)}
	}

	for _, path := range c.NVMeDirs {
		paths = append(paths, filepath.Clean(path))
	}
	return paths
}

// WithAbsoluteDirs returns c with directories that are valid in any working directory.
func (c Config) WithAbsoluteDirs() Config {
	absolute := func(dir string) string {
		if path, err := filepath.Abs(dir); err == nil && dir != "" {
			return path
		}
		return dir
	}

	c.Dir, c.NVMeDirs = absolute(c.Dir), slices.Clone(c.NVMeDirs)
	for i, dir := range c.NVMeDirs {
		c.NVMeDirs[i] = absolute(dir)
	}
	return c
}

// TotalDiskBytes returns the size of the NVMe tier over all disks.
func (c *Config) TotalDiskBytes() units.Size { return c.NVMeBytes * units.Size(len(c.DiskPaths())) }

// NodeName returns the node's display name, which defaults to the host name.
func (c *Config) NodeName() string {
	name := c.Name
	if name == "" {
		name, _ = os.Hostname() // the name is optional
	}
	return name[:min(len(name), maxNodeName)]
}

// Defaults and limits that the packages which apply these settings also use.
const (
	// DefaultElectionTimeout suits nodes in one data centre.
	DefaultElectionTimeout = 250 * time.Millisecond
	// DefaultMaxClaims is the default claim budget, which takes about 10 GiB when it is full.
	DefaultMaxClaims = 16 << 20
	// DefaultPeerTimeout detects a broken peer within 2 s.
	DefaultPeerTimeout = 1200 * time.Millisecond
	// MaxPeerLinks limits the addresses that a node offers for page transfers.
	MaxPeerLinks = 16
	// MaxPeerConnections limits the bulk connections to one peer. The peer port has room for those of 63.
	MaxPeerConnections = 32
	// DefaultMaxSessions is the default limit on the sessions of one tenant.
	DefaultMaxSessions = 100_000
)

// WithDefaults returns c with every zero field replaced by its default.
func (c Config) WithDefaults() Config {
	c.Socket = cmp.Or(c.Socket, SystemSocket)
	c.FDSocket = cmp.Or(c.FDSocket, filepath.Join(filepath.Dir(c.Socket), FDSocketName))
	c.Listen = cmp.Or(c.Listen, Off)
	c.HTTPListen = cmp.Or(c.HTTPListen, defaultHTTPListen)
	c.HTTPSListen = cmp.Or(c.HTTPSListen, Off)
	c.MetricsListen = cmp.Or(c.MetricsListen, Off)
	c.RAMBytes = cmp.Or(c.RAMBytes, defaultRAMBytes)
	if c.Dir != "" && !c.isRAMOnly() {
		c.NVMeBytes = cmp.Or(c.NVMeBytes, defaultNVMeBytes)
	}
	c.NVMeReadDepth = cmp.Or(c.NVMeReadDepth, nvme.DefaultReadDepth)
	c.NVMeWriteDepth = cmp.Or(c.NVMeWriteDepth, nvme.DefaultWriteDepth)
	c.IndexBytes = cmp.Or(c.IndexBytes,
		max(minDefaultIndexBytes, c.RAMBytes/indexRAMDivisor, c.TotalDiskBytes()/indexDiskDivisor))

	// The index gets its default first. A leader with a smaller one than its peers' would delete their packs.
	if c.DirectoryOnly {
		c.dropTiers()
	}

	if len(c.Devices) == 0 {
		c.Devices = []string{DeviceAuto}
	}
	c.Policy = cmp.Or(c.Policy, tier.DefaultPolicy)
	c.FlushAfter = cmp.Or(c.FlushAfter, tier.DefaultFlushDelay)
	c.StagingBytes = cmp.Or(c.StagingBytes, max(min(defaultStagingBytes, c.RAMBytes/stagingDivisor), paging.UnitBytes))
	c.ObjectStoreEpoch = cmp.Or(c.ObjectStoreEpoch, 1)
	c.ObjectStoreBandwidth = cmp.Or(c.ObjectStoreBandwidth, defaultObjectStoreBandwidth)
	c.ObjectStoreRequests = cmp.Or(c.ObjectStoreRequests, defaultObjectStoreRequests)
	c.ObjectStoreUpload = cmp.Or(c.ObjectStoreUpload, "reused")
	c.ObjectStorePoll = cmp.Or(c.ObjectStorePoll, defaultObjectStorePoll)
	c.ShutdownTimeout = cmp.Or(c.ShutdownTimeout, defaultShutdownTimeout)
	c.AuthTimeout = cmp.Or(c.AuthTimeout, defaultAuthTimeout)
	c.MaxAttachments = cmp.Or(c.MaxAttachments, defaultMaxAttachments)
	c.MaxCallsInFlight = cmp.Or(c.MaxCallsInFlight, defaultMaxCallsInFlight)
	c.MaxConnections = cmp.Or(c.MaxConnections, max(defaultMaxConnections, 4*c.MaxAttachments))
	c.RequestBytes = cmp.Or(c.RequestBytes, max(minDefaultRequestBytes, c.RAMBytes/requestRAMDivisor))
	c.PeerListen = cmp.Or(c.PeerListen, defaultPeerListen)
	c.GossipListen = cmp.Or(c.GossipListen, defaultGossipListen)
	c.MaxClaims = cmp.Or(c.MaxClaims, DefaultMaxClaims)
	c.ClaimsGrace = cmp.Or(c.ClaimsGrace, defaultClaimsGrace)
	c.ElectionTimeout = cmp.Or(c.ElectionTimeout, DefaultElectionTimeout)
	c.PeerTimeout = cmp.Or(c.PeerTimeout, DefaultPeerTimeout)
	c.MaxSessions = cmp.Or(c.MaxSessions, DefaultMaxSessions)
	c.LogLevel = cmp.Or(c.LogLevel, "info")
	c.LogFormat = cmp.Or(c.LogFormat, "text")
	return c
}

// dropTiers lets a directory-only node share the configuration of the nodes that hold pages. The RAM tier keeps its
// smallest size, because the purges and the tenants' limits, which the leader applies to the bucket, live in the tiers.
func (c *Config) dropTiers() {
	c.RAMBytes, c.StagingBytes, c.HBMBytes, c.NVMeBytes = minRAMBytes, 0, 0, 0
	c.NVMeDirs, c.Devices, c.NUMANodes, c.PeerLinks = nil, nil, nil, nil
	c.HugePages, c.RDMA = false, false

	c.Tenants = slices.Clone(c.Tenants)
	for i := range c.Tenants {
		tenant := &c.Tenants[i]
		tenant.RAMBytes, tenant.NVMeBytes, tenant.HBMBytes = 0, 0, 0
	}
}
