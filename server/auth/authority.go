package auth

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/base64"
	"encoding/pem"
	"fmt"
	"math/big"
	"net"
	"strings"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/peer"
)

// Default validity periods. Node and client certificates can be rotated without a restart; the CA
// should last as long as the cluster.
const (
	AuthorityValidity   = 10 * 365 * 24 * time.Hour
	CertificateValidity = 365 * 24 * time.Hour
	clockSkew           = 5 * time.Minute // certificates are backdated by this much
)

// maxDNSNameBytes is the maximum length of a DNS name.
const maxDNSNameBytes = 253

// Authority is the certificate authority (CA) of one cluster. It issues node and client
// certificates.
type Authority struct {
	cluster string
	cert    *x509.Certificate
	key     crypto.Signer
}

// KeyPair is a certificate and its private key in PEM format.
type KeyPair struct {
	Cert, Key []byte
	Leaf      *x509.Certificate
}

// NewAuthority creates a cluster's CA. It returns paging.ErrInvalid for an invalid cluster name.
func NewAuthority(cluster string, now time.Time, validity time.Duration) (*Authority, *KeyPair, error) {
	// The cluster name goes into every identity that the CA issues, so validate it as part of a
	// sample identity.
	if err := (Identity{Cluster: cluster, Kind: Node, Name: "ca"}).Validate(); err != nil {
		return nil, nil, err
	}

	template := &x509.Certificate{
		Subject:               pkix.Name{CommonName: "kvtier " + cluster, Organization: []string{cluster}},
		NotBefore:             now.Add(-clockSkew),
		NotAfter:              now.Add(validity),
		IsCA:                  true,
		BasicConstraintsValid: true,
		MaxPathLenZero:        true, // no intermediate CAs
		KeyUsage:              x509.KeyUsageCertSign | x509.KeyUsageCRLSign,
	}

	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, nil, err
	}

	pair, err := sign(template, template, key, key)
	if err != nil {
		return nil, nil, err
	}
	return &Authority{cluster, pair.Leaf, key}, pair, nil
}

// LoadAuthority parses a CA. It returns paging.ErrInvalid if the key does not match or the
// certificate is not a kvtier CA.
func LoadAuthority(certPEM, keyPEM []byte) (*Authority, error) {
	certs, err := parseCertificates(certPEM)
	if err != nil {
		return nil, err
	}

	block, _ := pem.Decode(keyPEM)
	if block == nil {
		return nil, invalid("no PEM key found")
	}

	parsed, err := x509.ParsePKCS8PrivateKey(block.Bytes)
	if err != nil {
		return nil, fmt.Errorf("key: %w: %w", err, paging.ErrInvalid)
	}

	// NewAuthority stores the cluster name as the certificate's only organization.
	key, ok := parsed.(*ecdsa.PrivateKey)
	cert := certs[0]
	switch {
	case !ok || !key.PublicKey.Equal(cert.PublicKey):
		return nil, invalid("the key does not match the certificate")
	case !cert.IsCA || len(cert.Subject.Organization) != 1:
		return nil, invalid("the certificate is not a kvtier CA; create one with \"kvtier cert ca\"")
	}
	return &Authority{cert.Subject.Organization[0], cert, key}, nil
}

// Cluster returns the name of the CA's cluster.
func (a *Authority) Cluster() string { return a.cluster }

// CertRequest describes a certificate to issue.
type CertRequest struct {
	Identity Identity // Cluster is set by Issue
	// Hosts are the DNS names and IP addresses that clients reach a node by. A name may start with "*.".
	Hosts []string
	// Names are additional DNS names, for example one that binds the certificate to a node ID.
	Names    []string
	Validity time.Duration // defaults to CertificateValidity; capped at the CA's expiry
}

// Issue creates and signs a certificate. It returns paging.ErrInvalid for an invalid request.
func (a *Authority) Issue(req CertRequest, now time.Time) (*KeyPair, error) {
	req.Identity.Cluster = a.cluster
	if err := req.Identity.Validate(); err != nil {
		return nil, err
	}
	if req.Validity == 0 {
		req.Validity = CertificateValidity
	}
	if req.Validity < time.Minute {
		return nil, invalid("validity %v is shorter than one minute", req.Validity)
	}

	template := &x509.Certificate{
		Subject: pkix.Name{
			CommonName:         req.Identity.Name,
			Organization:       []string{a.cluster},
			OrganizationalUnit: []string{string(req.Identity.Kind)},
		},
		NotBefore:             now.Add(-clockSkew),
		NotAfter:              now.Add(req.Validity),
		BasicConstraintsValid: true,
		KeyUsage:              x509.KeyUsageDigitalSignature,
		ExtKeyUsage:           []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
		DNSNames:              req.Names,
	}

	template.URIs = append(template.URIs, req.Identity.URI())

	// A certificate cannot be verified once its CA has expired, so it must not outlast the CA.
	if template.NotAfter.After(a.cert.NotAfter) {
		template.NotAfter = a.cert.NotAfter
	}
	if !template.NotAfter.After(now) {
		return nil, invalid("the CA expired on %s; create a new one", a.cert.NotAfter.Format(time.DateOnly))
	}

	// Only a node acts as a TLS server, so only its certificate may name hosts.
	if req.Identity.Kind == Node {
		template.ExtKeyUsage = append(template.ExtKeyUsage, x509.ExtKeyUsageServerAuth)
	} else if len(req.Hosts)+len(req.Names) > 0 {
		return nil, invalid("hosts apply only to node certificates")
	}

	for _, h := range req.Hosts {
		if ip := net.ParseIP(h); ip != nil {
			template.IPAddresses = append(template.IPAddresses, ip)
		} else if validName(strings.TrimPrefix(h, "*."), maxDNSNameBytes, "-.") {
			template.DNSNames = append(template.DNSNames, strings.ToLower(h))
		} else {
			return nil, invalid("host %q is neither an IP address nor a DNS name", h)
		}
	}

	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	return sign(template, a.cert, key, a.key)
}

// sign completes template with a random serial number and the public half of key, and signs it with
// signer, the private key of parent.
func sign(template, parent *x509.Certificate, key *ecdsa.PrivateKey, signer crypto.Signer) (*KeyPair, error) {
	serial, err := rand.Int(rand.Reader, new(big.Int).Lsh(big.NewInt(1), 127))
	if err != nil {
		return nil, err
	}

	template.SerialNumber = serial
	der, err := x509.CreateCertificate(rand.Reader, template, parent, &key.PublicKey, signer)
	if err != nil {
		return nil, fmt.Errorf("sign certificate: %w", err)
	}

	leaf, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, err
	}

	keyDER, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, err
	}

	return &KeyPair{
		Cert: pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}),
		Key:  pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: keyDER}),
		Leaf: leaf,
	}, nil
}

// parseCertificates returns the certificates in PEM data, skipping other blocks. It fails if there
// are none.
func parseCertificates(b []byte) ([]*x509.Certificate, error) {
	var certs []*x509.Certificate
	for {
		var block *pem.Block
		block, b = pem.Decode(b)
		if block == nil {
			break
		}
		if block.Type != "CERTIFICATE" {
			continue
		}

		c, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, fmt.Errorf("certificate: %w: %w", err, paging.ErrInvalid)
		}
		certs = append(certs, c)
	}

	if len(certs) == 0 {
		return nil, invalid("no PEM certificate found")
	}
	return certs, nil
}

// GossipKeyBytes is the length of a gossip key: AES-256.
const GossipKeyBytes = 32

// ClosedPeerConfig returns TLS settings under which a peer port rejects every peer: it trusts no CA.
func ClosedPeerConfig() (*peer.TLS, error) {
	_, pair, err := NewAuthority("closed", time.Now(), time.Hour) // never verified
	if err != nil {
		return nil, err
	}
	cert, err := tls.X509KeyPair(pair.Cert, pair.Key)
	if err != nil {
		return nil, err
	}

	return &peer.TLS{
		Certificate: func() (*tls.Certificate, error) { return &cert, nil },
		Roots:       func() (*x509.CertPool, error) { return x509.NewCertPool(), nil },
	}, nil
}

// NewGossipKey returns a random gossip key in base64.
func NewGossipKey() string {
	var key [GossipKeyBytes]byte
	_, _ = rand.Read(key[:]) // never fails: crypto/rand aborts the process instead
	return base64.StdEncoding.EncodeToString(key[:])
}

// ParseGossipKey decodes a gossip key. Its error, paging.ErrInvalid, never includes the input.
func ParseGossipKey(s string) ([]byte, error) {
	key, err := base64.StdEncoding.DecodeString(strings.TrimSpace(s))
	if err != nil || len(key) != GossipKeyBytes {
		return nil, invalid("want %d bytes in base64, as generated by \"kvtier cert gossip-key\"", GossipKeyBytes)
	}
	return key, nil
}

// ReadGossipKey reads a gossip key from a file. It rejects a file that other users can access;
// see readSecret.
func ReadGossipKey(path string) ([]byte, error) {
	b, err := readSecret(path)
	if err != nil {
		return nil, err
	}
	key, err := ParseGossipKey(string(b))
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return key, nil
}

// storeKeyBytes is the size of a key for the object store.
const storeKeyBytes = 32

// ReadStoreKeys reads the keys of an object store from a file with one on each line. It skips empty lines and
// comments. Like ReadGossipKey, it rejects a file that other users can access. No error includes a key.
func ReadStoreKeys(path string) (keys [][]byte, _ error) {
	b, err := readSecret(path)
	if err != nil {
		return nil, err
	}

	const want = `want 32 bytes in base64, as generated by "openssl rand -base64 32"`
	for i, line := range strings.Split(string(b), "\n") {
		line, _, _ = strings.Cut(line, "#")
		if line = strings.TrimSpace(line); line == "" {
			continue
		}
		key, err := base64.StdEncoding.DecodeString(line)
		if err != nil || len(key) != storeKeyBytes {
			return nil, invalid("%s, line %d: %s", path, i+1, want)
		}
		keys = append(keys, key)
	}
	if len(keys) == 0 {
		return nil, invalid("%s has no key: %s", path, want)
	}
	return keys, nil
}
