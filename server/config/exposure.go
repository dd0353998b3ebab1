package config

import (
	"errors"
	"fmt"
	"slices"
)

// Listener names, as in the insecure-listener setting.
const (
	GRPCListener   = "grpc"
	HTTPListener   = "http"
	HTTPSListener  = "https"
	PeerListener   = "peer"
	GossipListener = "gossip"
)

var listenerNames = []string{GRPCListener, HTTPListener, HTTPSListener, PeerListener, GossipListener}

// Membership is what is known about a node's cluster, from its settings or its data directory.
type Membership struct {
	Member   bool
	HasPeers bool // it joins other nodes, or has seen some
}

// exposure is a listener that lacks the protection it needs.
type exposure struct {
	listener, setting, address string
	lacks, remedy              string

	// local means that only this machine can reach it. That still bypasses the tenants, because any
	// local user can connect.
	local bool
}

// AllowsInsecure reports whether the operator has opted a listener out of its protection.
func (c *Config) AllowsInsecure(listener string) bool {
	return slices.Contains(c.InsecureListeners, listener)
}

// exposures lists the unprotected listeners, whether or not they are opted out. Malformed addresses
// are left to Validate.
func (c *Config) exposures(m Membership) (all []exposure) {
	check := func(e exposure, protected, trustsLoopback bool) {
		local, err := IsLoopback(e.address)
		if e.local = local; err == nil && !protected && (!local || !trustsLoopback) {
			all = append(all, e)
		}
	}

	// The client APIs check tokens on loopback too.
	secure := c.TLS.Cert != "" && (c.hasTokens() || c.TLS.ClientAuth)
	check(exposure{
		listener: GRPCListener, setting: "listen", address: c.Listen, lacks: "TLS and authentication",
		remedy: "set tls.cert and tls.key, and tokens or tls.client-auth",
	}, secure, true)
	check(exposure{
		listener: HTTPSListener, setting: "https-listen", address: c.HTTPSListen, lacks: "authentication",
		remedy: "set tokens or tls.client-auth",
	}, secure, true)
	check(exposure{
		listener: HTTPListener, setting: "http-listen", address: c.HTTPListen, lacks: "TLS",
		remedy: "expose metrics-listen or https-listen instead",
	}, false, true)
	if !m.Member {
		return all
	}

	oneTenant := len(c.Tenants) == 0 && !c.TLS.ClientAuth
	check(exposure{
		listener: PeerListener, setting: "peer-listen", address: c.PeerListen, lacks: "mutual TLS",
		remedy: "set tls.cert, tls.key and tls.ca",
	}, c.TLS.Cert != "" && c.TLS.CA != "", oneTenant)
	check(exposure{
		listener: GossipListener, setting: "gossip-listen", address: c.GossipListen, lacks: "encryption",
		remedy: "set gossip-key",
	}, c.GossipKey != "", oneTenant)
	return all
}

// closes reports whether the node protects an exposed listener by rejecting all connections. A
// single-node cluster does that, so that it needs no certificates.
func (c *Config) closes(e exposure, m Membership) bool {
	return e.local && !m.HasPeers && !c.AllowsInsecure(e.listener)
}

// IsClosed reports whether PeerListener or GossipListener must reject all connections.
func (c *Config) IsClosed(listener string, m Membership) bool {
	return slices.ContainsFunc(
		c.exposures(m),
		func(e exposure) bool { return e.listener == listener && c.closes(e, m) },
	)
}

// CheckExposure returns paging.ErrInvalid for each unprotected listener that is not opted out. c must
// have its defaults applied.
func (c *Config) CheckExposure(m Membership) error {
	var p problems
	for _, e := range c.exposures(m) {
		if !c.AllowsInsecure(e.listener) && !c.closes(e, m) {
			p.add(e.setting, "%s; %s, or set insecure-listener: %s", e.describe(), e.remedy, e.listener)
		}
	}
	return errors.Join(p...)
}

// ExposureWarnings returns one line for each listener that is opted out or closed.
func (c *Config) ExposureWarnings(m Membership) (lines []string) {
	for _, e := range c.exposures(m) {
		if c.closes(e, m) {
			lines = append(lines, fmt.Sprintf("%s: admits no other node, to protect the tenants; to add nodes, %s",
				e.setting, e.remedy))
		} else {
			lines = append(lines, fmt.Sprintf("%s: %s (insecure-listener: %s)", e.setting, e.describe(), e.listener))
		}
	}
	return lines
}

func (e exposure) describe() string {
	if e.local {
		return fmt.Sprintf("%s lets any local user bypass the tenants without %s", e.address, e.lacks)
	}
	return fmt.Sprintf("%s is exposed to the network without %s", e.address, e.lacks)
}
