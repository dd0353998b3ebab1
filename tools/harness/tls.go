package harness

import (
	"os"
	"path/filepath"
	"time"

	"github.com/kvtier/kvtier/server/auth"
)

// Credentials issues the certificates and the gossip key of a temporary cluster.
type Credentials struct {
	authority *auth.Authority
	caPEM     []byte
	gossipKey string
}

// NewCredentials creates a certificate authority that is valid for a day.
func NewCredentials() (*Credentials, error) {
	authority, pair, err := auth.NewAuthority("bench", time.Now(), 24*time.Hour)
	if err != nil {
		return nil, err
	}
	return &Credentials{authority: authority, caPEM: pair.Cert, gossipKey: auth.NewGossipKey()}, nil
}

// NodeArgs writes a node's files into dir and returns the serve arguments that enable TLS.
func (c *Credentials) NodeArgs(dir, name string) ([]string, error) {
	request := auth.CertRequest{Identity: auth.Identity{Kind: auth.Node, Name: name}, Hosts: []string{"127.0.0.1"}}
	pair, err := c.authority.Issue(request, time.Now())
	if err != nil {
		return nil, err
	}

	args := []string{"--name", name}

	// Each key is the name of the serve flag that takes the file.
	files := map[string][]byte{
		"tls-cert":   pair.Cert,
		"tls-key":    pair.Key,
		"tls-ca":     c.caPEM,
		"gossip-key": []byte(c.gossipKey),
	}
	for flag, contents := range files {
		path := filepath.Join(dir, name+"-"+flag)
		if err := os.WriteFile(path, contents, 0o600); err != nil {
			return nil, err
		}
		args = append(args, "--"+flag, path)
	}
	return args, nil
}
