package doctor

import (
	"cmp"
	"context"
	"fmt"
	"io/fs"
	"strings"
	"time"

	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/server/config"
)

// This file names the settings that cap a large server, and that the node cannot safely raise by itself.

// Rates in bytes per second.
const (
	fastLinkRate      = 25e9 / 8 // slower interfaces are usually for management
	tlsConnectionRate = 1e9      // at best
)

type checkFunc = func(context.Context, *Host, *config.Config) finding

// inCluster skips a check unless the node is told to create or join a cluster.
func inCluster(check checkFunc) checkFunc {
	return func(ctx context.Context, h *Host, c *config.Config) finding {
		if !c.WantsCluster() {
			return ok("not checked without bootstrap or join")
		}
		return check(ctx, h, c)
	}
}

// checkPeerLinks looks for unused network cards. Only the operator knows whether they reach the peers.
func checkPeerLinks(_ context.Context, h *Host, c *config.Config) finding {
	if len(c.PeerLinks) > 0 {
		return ok("pages use %s", strings.Join(c.PeerLinks, ", "))
	}

	// A bond counts as one interface, in place of its members.
	var fast []string
	interfaces, _ := fs.ReadDir(h.files, "sys/class/net")
	for _, i := range interfaces {
		has := func(file string) bool {
			_, err := fs.Stat(h.files, "sys/class/net/"+i.Name()+"/"+file)
			return err == nil
		}
		isCard := (has("device") || has("bonding")) && !has("bonding_slave")
		if isCard && config.InterfaceSpeed(h.files, i.Name()) >= fastLinkRate {
			fast = append(fast, i.Name())
		}
	}

	speed := c.LinkSpeed(h.files)
	usesSlowLink := speed > 0 && speed < fastLinkRate
	if len(fast) > 1 || (len(fast) == 1 && usesSlowLink) {
		return warn("list those that reach the other nodes in peer-links",
			"pages use only the peer address; the fast interfaces are %s", strings.Join(fast, ", "))
	}
	return ok("pages use the peer address; peer-links adds interfaces")
}

// checkPeerConnections warns if encryption keeps a peer from filling the links.
func checkPeerConnections(_ context.Context, h *Host, c *config.Config) finding {
	connections := cmp.Or(c.PeerConnections, config.DefaultPeerConnections())
	rate, linkRate := float64(connections)*tlsConnectionRate, float64(c.LinkSpeed(h.files))
	if c.TLS.Cert == "" || c.RDMA || rate >= linkRate {
		return ok("up to %d to each peer", connections)
	}

	fix := "set rdma on a trusted network"
	if connections < config.MaxPeerConnections {
		fix = "raise peer-connections if there are cores to spare, or " + fix
	}
	return warn(fix, "with TLS, peer-connections %d carries at most about %.0f GB/s from a peer, on links of %.0f GB/s",
		connections, rate/1e9, linkRate/1e9)
}

// likelySaveRate estimates the bytes per second that a server's engines save: 2 GiB with 1 TiB of RAM.
func likelySaveRate(c *config.Config) units.Size { return c.RAMBytes / 512 >> 20 << 20 }

func checkSpillBandwidth(_ context.Context, _ *Host, c *config.Config) finding {
	switch rate := likelySaveRate(c); {
	case c.SpillBandwidth == 0:
		return ok("spilling is off")
	case c.SpillBandwidth < rate:
		return warn(fmt.Sprintf("list fast interfaces in peer-links, or set spill-bandwidth to %s", rate),
			"spill-bandwidth is %s/s, but a server of this size may save %s/s; when full, it evicts the rest",
			c.SpillBandwidth, rate)
	}
	return ok("spill-bandwidth is %s/s", c.SpillBandwidth)
}

// checkUploadBandwidth compares the limit with the part of the saved blocks that is likely to be uploaded. The
// node does not raise it, because a bucket is shared and charges for requests.
func checkUploadBandwidth(_ context.Context, _ *Host, c *config.Config) finding {
	if c.ObjectStore == "" {
		return ok("not needed: there is no object store")
	}

	const promptBytes = 40 << 30 // 128k tokens of Llama-70B
	found := fmt.Sprintf("object-store-bandwidth is %s/s, so a prompt of 40 GiB takes %v to upload",
		c.ObjectStoreBandwidth, time.Duration(promptBytes/c.ObjectStoreBandwidth)*time.Second)
	if rate := likelySaveRate(c) / 4; c.ObjectStoreBandwidth < rate {
		return warn(fmt.Sprintf("set object-store-bandwidth to %s if the bucket takes that from every node", rate),
			"%s", found)
	}
	return ok("%s", found)
}
