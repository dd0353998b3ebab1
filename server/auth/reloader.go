package auth

import (
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/peer"
)

// ReloadInterval is the minimum time between checks of the certificate files.
const ReloadInterval = time.Second

// reloadTimeout is how long a handshake waits for the files to be read.
const reloadTimeout = 100 * time.Millisecond

const maxFileBytes = 1 << 20

// CertFiles holds the paths of a node's PEM files.
type CertFiles struct {
	Cert, Key string
	// CA verifies other parties' certificates. If empty, none is accepted.
	CA string
}

// certBundle is the parsed contents of the files at one point in time.
type certBundle struct {
	cert     *tls.Certificate
	roots    *x509.CertPool // nil without a CA
	identity Identity
	sum      [sha256.Size]byte
}

// CertReloader provides a node's current certificate, key and CA. It is safe for concurrent use and
// needs no closing.
type CertReloader struct {
	files   CertFiles
	log     *slog.Logger
	clock   func() time.Time
	timeout time.Duration // reloadTimeout, except in tests

	bundle    atomic.Pointer[certBundle]
	lastCheck atomic.Int64 // time of the last check, in Unix nanoseconds
	reloading atomic.Bool
	reloads   atomic.Uint64
	failures  atomic.Uint64

	mu struct {
		sync.Mutex
		failed  [sha256.Size]byte // digest of the files that last failed to load
		pending bool              // that failure has not been reported yet
		reason  string            // the reported failure, if any
	}
}

// CertStatus describes the certificate in use and the reloads so far.
type CertStatus struct {
	Identity Identity
	NotAfter time.Time
	Reloads  uint64
	Failures uint64 // rejected reloads
	Reason   string // why the current files are rejected; empty if they are in use
}

// LoadCerts reads the files. It returns paging.ErrInvalid if one is malformed. log may be nil.
func LoadCerts(files CertFiles, log *slog.Logger) (*CertReloader, error) {
	return loadCerts(files, log, time.Now)
}

// loadCerts is LoadCerts with a custom clock.
func loadCerts(files CertFiles, log *slog.Logger, clock func() time.Time) (*CertReloader, error) {
	if log == nil {
		log = slog.New(slog.DiscardHandler)
	}

	s := &CertReloader{files: files, log: log, clock: clock, timeout: reloadTimeout}
	b, sum, err := s.readFiles()
	if err != nil {
		return nil, err
	}

	m, err := s.parseFiles(b)
	if err != nil {
		return nil, err
	}

	m.sum = sum
	s.bundle.Store(m)
	s.lastCheck.Store(clock().UnixNano())
	return s, nil
}

type fileContents struct{ cert, key, ca []byte }

func readSmallFile(path string) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	b, err := io.ReadAll(io.LimitReader(f, maxFileBytes+1))
	if err == nil && len(b) > maxFileBytes {
		err = invalid("%s has more than %d bytes", path, maxFileBytes)
	}
	return b, err
}

// readFiles returns the files' contents and digest. Modification times are too coarse to detect
// every change.
func (s *CertReloader) readFiles() (c fileContents, sum [sha256.Size]byte, err error) {
	h := sha256.New()
	for _, f := range [...]struct {
		path string
		to   *[]byte
	}{{s.files.Cert, &c.cert}, {s.files.Key, &c.key}, {s.files.CA, &c.ca}} {
		if f.path != "" {
			if *f.to, err = readSmallFile(f.path); err != nil {
				return c, sum, err
			}
		}
		part := sha256.Sum256(*f.to)
		h.Write(part[:])
	}
	return c, [sha256.Size]byte(h.Sum(nil)), nil
}

// parseFiles validates the contents of the files.
func (s *CertReloader) parseFiles(c fileContents) (*certBundle, error) {
	cert, err := tls.X509KeyPair(c.cert, c.key)
	if err != nil {
		return nil, fmt.Errorf("certificate %s and key %s: %w: %w", s.files.Cert, s.files.Key, err, paging.ErrInvalid)
	}

	m := &certBundle{cert: &cert}
	if m.identity, err = Identify(cert.Leaf); err != nil {
		return nil, fmt.Errorf("%s: %w", s.files.Cert, err)
	}
	if s.files.CA == "" {
		return m, nil
	}

	roots, err := parseCertificates(c.ca)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", s.files.CA, err)
	}

	m.roots = x509.NewCertPool()
	for _, r := range roots {
		m.roots.AddCert(r)
	}
	return m, nil
}

// current returns the certificates in use, reloading them first if a check is due.
func (s *CertReloader) current() *certBundle {
	now := s.clock().UnixNano()
	last := s.lastCheck.Load()

	// Now < last if the clock was set back.
	if (now-last >= int64(ReloadInterval) || now < last) && s.reloading.CompareAndSwap(false, true) {
		s.lastCheck.Store(now)

		// Read on another goroutine, so that a hung file system cannot block handshakes.
		done := make(chan struct{})
		go func() {
			defer close(done)
			defer s.reloading.Store(false)
			s.reload()
		}()

		timer := time.NewTimer(s.timeout)
		defer timer.Stop()

		select {
		case <-done:
		case <-timer.C:
		}
	}
	return s.bundle.Load()
}

// reload switches to the files' contents if they have changed and are acceptable.
func (s *CertReloader) reload() {
	c, sum, err := s.readFiles()
	old := s.bundle.Load()
	var m *certBundle
	if err == nil && sum != old.sum {
		m, err = s.parseFiles(c)
	}

	// Never replace a working certificate with one that would cut the node off from its cluster.
	switch {
	case err != nil || m == nil:
	case m.expired(s.clock()) && !old.expired(s.clock()):
		err = invalid("%s expired on %s", s.files.Cert, m.cert.Leaf.NotAfter.Format(time.RFC3339))
	case old.identity.Kind == Node && (m.identity.Kind != Node || m.identity.Cluster != old.identity.Cluster):
		err = invalid("%s identifies %s, not a node of cluster %s", s.files.Cert, m.identity, old.identity.Cluster)
	}

	s.mu.Lock()
	defer s.mu.Unlock()

	switch {
	case err != nil:
		s.rejectLocked(sum, err)
		return
	case m != nil:
		m.sum = sum
		s.bundle.Store(m)
		s.reloads.Add(1)
		s.log.Info("certificates reloaded", "identity", m.identity.String(), "expires", m.cert.Leaf.NotAfter)
	}

	s.mu.failed = [sha256.Size]byte{}
	s.mu.pending = false
	s.mu.reason = ""
}

// rejectLocked records invalid files. A rotation replaces them one by one, so a failure is reported
// only when the same contents are seen twice, and then only once.
func (s *CertReloader) rejectLocked(sum [sha256.Size]byte, err error) {
	if sum != s.mu.failed || (!s.mu.pending && s.mu.reason == "") {
		s.mu.failed = sum
		s.mu.pending = true
		return
	}
	if !s.mu.pending {
		return
	}

	s.mu.pending = false
	s.mu.reason = err.Error()
	s.failures.Add(1)
	s.log.Warn("rejected new certificates; keeping the previous ones", "err", err)
}

func (m *certBundle) expired(now time.Time) bool { return now.After(m.cert.Leaf.NotAfter) }

// Status returns the current status, reloading first if a check is due.
func (s *CertReloader) Status() CertStatus {
	m := s.current()
	s.mu.Lock()
	defer s.mu.Unlock()
	return CertStatus{
		Identity: m.identity,
		NotAfter: m.cert.Leaf.NotAfter,
		Reloads:  s.reloads.Load(),
		Failures: s.failures.Load(),
		Reason:   s.mu.reason,
	}
}

// Identity returns the identity in the node's certificate.
func (s *CertReloader) Identity() Identity { return s.current().identity }

// Certificate returns the certificate in use.
func (s *CertReloader) Certificate() (*tls.Certificate, error) { return s.current().cert, nil }

var errNoCA = errors.New("no CA file is configured")

// Roots returns the CAs that verify other parties.
func (s *CertReloader) Roots() (*x509.CertPool, error) {
	if r := s.current().roots; r != nil {
		return r, nil
	}
	return nil, errNoCA
}

// ServerConfig returns the TLS configuration for a client listener that offers the given ALPN protocols.
// If require is set, clients must present a certificate. Without a CA, none is requested.
func (s *CertReloader) ServerConfig(require bool, protocols ...string) *tls.Config {
	base := &tls.Config{
		MinVersion:             tls.VersionTLS13,
		NextProtos:             protocols,
		SessionTicketsDisabled: true,
	}
	conf := base.Clone()
	conf.GetConfigForClient = func(*tls.ClientHelloInfo) (*tls.Config, error) {
		m, c := s.current(), base.Clone()
		c.Certificates = []tls.Certificate{*m.cert}
		if m.roots != nil {
			c.ClientCAs = m.roots
			c.ClientAuth = tls.VerifyClientCertIfGiven
			if require {
				c.ClientAuth = tls.RequireAndVerifyClientCert
			}
		}
		return c, nil
	}

	// The base configuration must have a certificate source too.
	conf.GetCertificate = func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return s.Certificate() }
	return conf
}

// PeerConfig returns the mutual TLS configuration for connections between cluster members.
func (s *CertReloader) PeerConfig() *peer.TLS {
	return &peer.TLS{Certificate: s.Certificate, Roots: s.Roots, IsNode: s.verifyPeer}
}

// verifyPeer returns paging.ErrDenied unless cert identifies a node of this cluster.
func (s *CertReloader) verifyPeer(cert *x509.Certificate) error {
	id, err := Identify(cert)
	if err != nil {
		return fmt.Errorf("%w: %w", err, paging.ErrDenied)
	}

	own := s.Identity()
	switch {
	case own.Kind != Node:
		return fmt.Errorf("local certificate %s identifies %s, not a node: %w", s.files.Cert, own, paging.ErrDenied)
	case id.Kind != Node || id.Cluster != own.Cluster:
		return fmt.Errorf("certificate identifies %s, not a node of cluster %s: %w", id, own.Cluster, paging.ErrDenied)
	}
	return nil
}

// ClientIdentity returns the possibly anonymous identity in a client's certificate. It returns
// paging.ErrDenied for another cluster or an unknown format.
func (s *CertReloader) ClientIdentity(cert *x509.Certificate) (Identity, error) {
	id, err := Identify(cert)
	if err != nil {
		return Identity{}, fmt.Errorf("%w: %w", err, paging.ErrDenied)
	}
	if own := s.Identity(); id.Kind != Anonymous && id.Cluster != own.Cluster {
		return Identity{}, fmt.Errorf("certificate identifies %s, but this node belongs to cluster %q: %w",
			id, own.Cluster, paging.ErrDenied)
	}
	return id, nil
}
