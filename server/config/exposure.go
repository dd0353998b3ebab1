package config

import (
	"errors"
	"fmt"
	"slices"
)

// This file decides whether each listener is adequately protected. A listener is exposed if it
// lacks the TLS, authentication or encryption that its address and the tenants require. An exposed
// listener is a configuration error, unless the operator opts it out with insecure-listener.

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
	Member   bool // the node is, or is configured to become, a cluster member
	HasPeers bool // the node has join addresses, or has recorded peers
}

// exposure is a listener that lacks the protection it needs.
type exposure struct {
	listener string // one of listenerNames
	setting  string // the setting that holds its address
	address  string
	missing  string // the protection that it lacks, for messages
	remedy   string // how to add that protection, for messages

	// local means that only this machine can reach the listener. It can still break tenant
	// isolation, because any local user can connect.
	local bool
}

// AllowsInsecure reports whether the operator has opted a listener out of its protection.
func (c *Config) AllowsInsecure(listener string) bool {
	return slices.Contains(c.InsecureListeners, listener)
}

// exposures lists the unprotected listeners, whether or not they are opted out. Malformed addresses
// are left to Validate.
func (c *Config) exposures(m Membership) (all []exposure) {
	// addIfExposed records e unless it is protected, or is on loopback and that is sufficient.
	const loopbackSuffices, neverProtected = true, false
	addIfExposed := func(e exposure, protected, trustsLoopback bool) {
		local, err := IsLoopback(e.address)
		e.local = local
		safe := protected || (local && trustsLoopback)
		if err == nil && !safe {
			all = append(all, e)
		}
	}

	// Loopback is always sufficient for the client APIs, because they check tokens there too. A node
	// whose last token is gone denies every caller, so revoking that token is never an error.
	secure := c.TLS.Cert != "" && (!c.IsOpen() || c.TLS.ClientAuth)
	addIfExposed(exposure{
		listener: GRPCListener, setting: "listen", address: c.Listen, missing: "TLS and authentication",
		remedy: "set tls.cert and tls.key, and tokens or tls.client-auth",
	}, secure, loopbackSuffices)
	addIfExposed(exposure{
		listener: HTTPSListener, setting: "https-listen", address: c.HTTPSListen, missing: "authentication",
		remedy: "set tokens or tls.client-auth",
	}, secure, loopbackSuffices)
	addIfExposed(exposure{
		listener: HTTPListener, setting: "http-listen", address: c.HTTPListen, missing: "TLS",
		remedy: "expose metrics-listen or https-listen instead",
	}, neverProtected, loopbackSuffices)
	if !m.Member {
		return all
	}

	// The peer port and gossip check no tokens, so loopback is sufficient only if there are no
	// tenants to isolate.
	oneTenant := c.IsOpen() && !c.TLS.ClientAuth
	addIfExposed(exposure{
		listener: PeerListener, setting: "peer-listen", address: c.PeerListen, missing: "mutual TLS",
		remedy: "set tls.cert, tls.key and tls.ca",
	}, c.TLS.Cert != "" && c.TLS.CA != "", oneTenant)
	addIfExposed(exposure{
		listener: GossipListener, setting: "gossip-listen", address: c.GossipListen, missing: "encryption",
		remedy: "set gossip-key",
	}, c.GossipKey != "", oneTenant)
	return all
}

// mustRejectAll reports whether the node protects an exposed listener by rejecting all connections.
// A single-node cluster on loopback does that, so that it needs no certificates.
func (c *Config) mustRejectAll(e exposure, m Membership) bool {
	return e.local && !m.HasPeers && !c.AllowsInsecure(e.listener)
}

// RejectsAllConnections reports whether PeerListener or GossipListener must reject all connections.
func (c *Config) RejectsAllConnections(listener string, m Membership) bool {
	return slices.ContainsFunc(c.exposures(m), func(e exposure) bool {
		return e.listener == listener && c.mustRejectAll(e, m)
	})
}

// CheckExposure returns paging.ErrInvalid for each unprotected listener that is not opted out. c must
// have its defaults applied.
func (c *Config) CheckExposure(m Membership) error {
	var p problems
	for _, e := range c.exposures(m) {
		if !c.AllowsInsecure(e.listener) && !c.mustRejectAll(e, m) {
			p.add(e.setting, "%s; %s, or set insecure-listener: %s", e.describe(), e.remedy, e.listener)
		}
	}
	return errors.Join(p...)
}

// ExposureWarnings returns one line for each listener that is opted out or rejects all
// connections.
func (c *Config) ExposureWarnings(m Membership) (lines []string) {
	for _, e := range c.exposures(m) {
		if c.mustRejectAll(e, m) {
			lines = append(lines, fmt.Sprintf("%s: admits no other node, to protect the tenants; to add nodes, %s",
				e.setting, e.remedy))
		} else {
			lines = append(lines, fmt.Sprintf("%s: %s (insecure-listener: %s)", e.setting, e.describe(), e.listener))
		}
	}
	return lines
}

// describe states the risk, for errors and warnings.
func (e exposure) describe() string {
	if e.local {
		return fmt.Sprintf("%s lets any local user bypass the tenants without %s", e.address, e.missing)
	}
	return fmt.Sprintf("%s is exposed to the network without %s", e.address, e.missing)
}
