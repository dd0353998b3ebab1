package config

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/spf13/pflag"

	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/tier/policy"
)

// tenantsKey is the only setting that has no flag. It can be set only in the file.
const tenantsKey = "tenants"

// Setting is one field of a Config. Its Name is the key in the configuration file, with a
// dot for nesting: tls.cert corresponds to --tls-cert and KVTIER_TLS_CERT.
type Setting struct {
	*pflag.Flag

	Group string // title of its section in the help and the reference
}

// FlagName returns the name of the setting's command-line flag.
func (s Setting) FlagName() string { return strings.ReplaceAll(s.Name, ".", "-") }

// EnvName returns the name of the setting's environment variable.
func (s Setting) EnvName() string {
	return envPrefix + strings.ToUpper(strings.ReplaceAll(s.FlagName(), "-", "_"))
}

// Settings returns all settings but the tenants, group by group. Their values read and write the
// fields of c.
func (c *Config) Settings() (all []Setting) {
	var groups []*pflag.FlagSet
	group := func(title string) *pflag.FlagSet {
		f := pflag.NewFlagSet(title, pflag.ContinueOnError)
		f.SortFlags = false
		groups = append(groups, f)
		return f
	}

	f := group("Common")
	f.Var(&c.RAMBytes, "ram", "size of the RAM tier, including staging; 0 selects the default")
	f.Var(&c.NVMeBytes, "nvme",
		"size of the NVMe tier on each disk; with 0, pages stay in RAM, and only a cluster member uses --dir")
	f.Var(stringList(&c.NVMeDirs), "nvme-dir",
		"existing `directory` on a cache disk; repeatable (default: nvme under --dir)")
	f.StringVar(&c.Dir, "dir", c.Dir,
		"data `directory` for the node identity, Raft state and the default disk; empty for RAM only")
	f.StringVar(&c.Socket, "socket", c.Socket, "`path` of the gRPC Unix socket for local engines")
	f.StringVar(&c.HTTPListen, "http-listen", c.HTTPListen,
		"`host:port` for the web console, router API, metrics and health checks, or off; takes the same tokens as gRPC")
	f.StringVar(&c.LogLevel, "log-level", c.LogLevel, "log `level`: debug, info, warn or error")

	f = group("Cluster")
	f.StringVar(&c.Join, "join", c.Join,
		"peer addresses (`host:port,...`) of the cluster's nodes; a DNS name may stand for several, including this one")
	f.StringVar(&c.Name, "name", c.Name, "display `name` of the node (default: the host name)")
	f.StringVar(&c.Listen, "listen", c.Listen, "gRPC `host:port` for remote clients, or off")
	f.StringVar(&c.PeerListen, "peer-listen", c.PeerListen, "`host:port` for connections from other nodes")
	f.StringVar(&c.GossipListen, "gossip-listen", c.GossipListen, "`ip:port` for membership gossip")
	f.StringVar(&c.Advertise, "advertise", c.Advertise,
		"gRPC `host:port` advertised to clients (default: --listen, or its port on the --peer-advertise host)")
	f.StringVar(&c.PeerAdvertise, "peer-advertise", c.PeerAdvertise,
		"peer `host:port` advertised to other nodes (default: --peer-listen, with a wildcard host resolved)")
	f.StringVar(&c.GossipAdvertise, "gossip-advertise", c.GossipAdvertise,
		"advertised gossip `ip:port` (default: --gossip-listen, or its port on the --peer-advertise host)")
	f.BoolVar(&c.NeverVote, "never-vote", c.NeverVote,
		"keep this node from becoming a Raft voter, because it may vanish at any time, like a spot instance")
	f.BoolVar(&c.DirectoryOnly, "directory-only", c.DirectoryOnly,
		"make this node a dedicated Raft voter, which serves no engine, stores no pages and owns no sessions")
	f.DurationVar(&c.RemoveAfterStop, "remove-after-stop", c.RemoveAfterStop,
		"declare that this node's storage ends with its server, so the cluster removes it this long after a clean "+
			"stop; 0 is never")
	f.BoolVar(&c.Bootstrap, "bootstrap", c.Bootstrap,
		"create a loopback cluster without kvtier cluster init; ignored if the node is a member of one")

	f = group("Security")
	f.StringVar(&c.TLS.Cert, "tls.cert", c.TLS.Cert, "PEM `file` with the node's TLS certificate")
	f.StringVar(&c.TLS.Key, "tls.key", c.TLS.Key, "PEM `file` with the node's TLS private key")
	f.StringVar(&c.TLS.CA, "tls.ca", c.TLS.CA, "PEM `file` with the CA that signs client and peer certificates")
	f.BoolVar(&c.TLS.ClientAuth, "tls.client-auth", c.TLS.ClientAuth,
		"require a client certificate over TCP, even with a token; the console then works only on --https-listen")
	f.StringVar(&c.GossipKey, "gossip-key", c.GossipKey,
		"`file` with the cluster's gossip encryption key (default: unencrypted)")
	f.StringVar(&c.HTTPSListen, "https-listen", c.HTTPSListen,
		"`host:port` for the endpoints of --http-listen over TLS, or off")
	f.StringVar(&c.SocketGroup, "socket-group", c.SocketGroup,
		"name or ID of the `group` allowed to use the sockets (default: kvtier if it exists, else the process's group)")
	f.StringVar(&c.AdminSocket, "admin-socket", c.AdminSocket,
		"`path` of a Unix socket for root and the node's user; if set, a UID grants nothing on any other listener")
	f.DurationVar(&c.MaxAge, "max-age", c.MaxAge,
		"time after its last use at which a block expires and is then erased, unless its tenant sets one; 0 for never")
	f.BoolVar(&c.NoTenants, "no-tenants", c.NoTenants,
		"admit every caller as the default tenant again, after the last tenant has been removed")
	f.Var(stringList(&c.InsecureListeners), "insecure-listener",
		"`listener` that may run without TLS or authentication, repeatable: grpc, http, https, peer or gossip")

	f = group("Object store")
	f.StringVar(&c.ObjectStore, "object-store", c.ObjectStore,
		"`URL` of a tier that outlives the nodes: s3://bucket/prefix or file:///path; use one value on all nodes")
	f.Var(&c.ObjectStoreBytes, "object-store-size", "size limit of the object store, for the whole cluster")
	f.StringVar(&c.ObjectStoreUpload, "object-store-upload", c.ObjectStoreUpload,
		"which blocks go to the object store: reused (after a hit), or written (all, which extends the capacity)")
	f.StringVar(&c.ObjectStoreKey, "object-store-key", c.ObjectStoreKey,
		"`file` with the object store's encryption keys, one per line, the current one first (default: unencrypted)")
	f.Uint32Var(&c.ObjectStoreEpoch, "object-store-epoch", c.ObjectStoreEpoch,
		"writer epoch; one above the object store's takes it over from another cluster")
	f.Var(&c.ObjectStoreBandwidth, "object-store-bandwidth", "bytes per second that a node uploads to the object store")
	f.IntVar(&c.ObjectStoreRequests, "object-store-requests", c.ObjectStoreRequests,
		"concurrent reads from the object store")
	f.DurationVar(&c.ObjectStorePoll, "object-store-poll", c.ObjectStorePoll,
		"how often a node checks the object store for changes, and its own tiers for blocks to upload")

	f = group("Monitoring")
	f.StringVar(&c.MetricsListen, "metrics-listen", c.MetricsListen,
		"`host:port` for metrics and health checks only, without credentials, or off")
	f.StringVar(&c.LogFormat, "log-format", c.LogFormat, "log `format`: text or json")
	f.StringVar(&c.OTLPEndpoint, "otlp-endpoint", c.OTLPEndpoint,
		"`host:port` of an OpenTelemetry gRPC collector (default: no tracing)")
	f.BoolVar(&c.Pprof, "pprof", c.Pprof,
		"serve Go profiles to operators at /debug/pprof/ on --http-listen and --https-listen")

	f = group("GPU and memory")
	f.Var(&c.HBMBytes, "hbm", "size of the HBM tier on each device; 0 disables it")
	f.Var(stringList(&c.Devices), "device",
		"`GPU` to serve, repeatable: all, cuda:N, host:N (emulated), or auto (cuda:0, or host:0 without a GPU)")
	f.BoolVar(&c.HugePages, "huge-pages", c.HugePages,
		"back the RAM tier with huge pages: reserved ones if all of it is sealed, or else transparent ones")
	f.BoolVar(&c.SealMemory, "seal-memory", c.SealMemory,
		"seal all RAM against writes by engines, even without tenants; most GPU drivers then cannot load by DMA")
	f.Var(intList(&c.NUMANodes), "numa-node",
		"NUMA `node` to spread the RAM tier over; repeatable (default: all nodes with CPUs and memory)")
	f.Var(&c.StagingBytes, "staging",
		"default staging memory per engine; 0 means 1/8 of --ram up to 64MiB, and more above 256GiB of --ram")
	f.Var(&c.IndexBytes, "index-memory",
		"memory limit of the block index; 0 means the largest of 512MiB, 1/32 of --ram and 1/4096 of all disks")

	f = group("Network")
	f.Var(stringList(&c.PeerLinks), "peer-links",
		"interfaces, IP addresses or subnets over which other nodes fetch pages (default: the peer address)")
	f.BoolVar(&c.RDMA, "rdma", c.RDMA,
		"move pages between nodes by RDMA, which is neither encrypted nor authenticated")
	f.IntVar(&c.PeerConnections, "peer-connections", c.PeerConnections,
		"connections for fetching pages from another node under load; 0 is one per two cores, from 2 to 32")
	f.Var(&c.SpillBandwidth, "spill-bandwidth",
		"bytes per second that a full node may hand to peers instead of evicting; 0 neither sends nor accepts any; "+
			"unless set, it grows to 1/8 of the speed of the links for pages")
	f.Var(&c.MigrationBandwidth, "migration-bandwidth",
		"total outgoing bytes per second for migrations and drains; 0 is unlimited")
	f.DurationVar(&c.PeerTimeout, "peer-timeout", c.PeerTimeout,
		"how long another node may be silent before it counts as unreachable and its pages as misses")
	f.DurationVar(&c.ElectionTimeout, "election-timeout", c.ElectionTimeout,
		"how long the directory's Raft leader may be silent before an election; use one value on all nodes")

	f = group("Disk")
	f.Var(&c.NVMeWriteBudget, "nvme-write-budget", "page bytes written to each disk per day; 0 is unlimited")
	f.IntVar(&c.NVMeReadDepth, "nvme-read-depth", c.NVMeReadDepth, "concurrent reads per disk")
	f.IntVar(&c.NVMeWriteDepth, "nvme-write-depth", c.NVMeWriteDepth,
		"concurrent writes per disk; a quarter of it while reads are pending")
	f.DurationVar(&c.FlushAfter, "flush-after", c.FlushAfter,
		"delay before an unused page is written to disk while RAM is under half full")

	f = group("Advanced")
	f.IntVar(&c.MaxAttachments, "max-attachments", c.MaxAttachments, "maximum number of attached engine processes")
	f.IntVar(&c.MaxConnections, "max-connections", c.MaxConnections,
		"maximum number of authenticated gRPC connections; 0 means 4 times --max-attachments, at least 1024")
	f.IntVar(&c.MaxCallsInFlight, "max-calls-in-flight", c.MaxCallsInFlight,
		"maximum number of concurrent gRPC calls")
	f.Var(&c.RequestBytes, "request-memory",
		"memory limit for buffered requests and unread gRPC responses; 0 means 1/32 of --ram, at least 128MiB")
	f.IntVar(&c.MaxSessions, "max-sessions", c.MaxSessions, "maximum number of sessions per tenant")
	f.IntVar(&c.MaxClaims, "max-claims", c.MaxClaims,
		"maximum directory records, each for a run of up to 32 blocks and using about 630 bytes on every node")
	f.DurationVar(&c.ClaimsGrace, "claims-grace", c.ClaimsGrace,
		"how long the directory keeps the block locations of a node that is down")
	f.DurationVar(&c.ShutdownTimeout, "shutdown-timeout", c.ShutdownTimeout, "time limit for a graceful shutdown")
	f.StringVar(&c.Policy, "policy", c.Policy, "eviction `policy`: "+strings.Join(policy.Names(), ", "))
	f.StringVar(&c.FDSocket, "fd-socket", c.FDSocket,
		"`path` of the socket that passes memory descriptors (default: kvtier-fd.sock next to --socket)")

	for _, f := range groups {
		f.VisitAll(func(flag *pflag.Flag) { all = append(all, Setting{Flag: flag, Group: f.Name()}) })
	}
	return all
}

// Field is the effective value of a setting, for display.
type Field struct {
	Name   string `json:"name"`
	Value  string `json:"value"`
	Origin string `json:"origin"` // "default", "file", "env" or "flag"
}

// Fields returns all settings with defaults applied. It never includes secrets.
func (c Config) Fields() (fields []Field) {
	c = c.WithDefaults()
	for _, s := range c.Settings() {
		fields = append(fields, Field{s.Name, s.Value.String(), cmp.Or(c.Origins[s.Name], originDefault)})
	}
	var tenants []string
	for _, t := range c.Tenants {
		text := fmt.Sprintf("%s (%d uids, %d tokens", t.Name, len(t.UIDs), len(t.Tokens))
		for i, quota := range []units.Size{t.HBMBytes, t.RAMBytes, t.NVMeBytes} {
			if quota > 0 {
				text += fmt.Sprintf(", %s %v", []string{"hbm", "ram", "nvme"}[i], quota)
			}
		}
		tenants = append(tenants, text+")")
	}
	return append(fields, Field{tenantsKey, strings.Join(tenants, ", "), cmp.Or(c.Origins[tenantsKey], originDefault)})
}
