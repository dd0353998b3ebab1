package auth

import (
	"bytes"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/peer"
)

// ReloadInterval is the minimum time between checks of the certificate files.
const ReloadInterval = time.Second

// reloadTimeout is how long a handshake waits for the files to be read.
const reloadTimeout = 100 * time.Millisecond

// maxFileBytes limits the size of a certificate or key file.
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
	notAfter time.Time         // see chainExpiry
	sum      [sha256.Size]byte // digest of the files, to detect changes
}

// CertReloader provides a node's current certificate, key and CA, and picks up changes to their
// files without a restart.
//
// It has no background loop, and so needs no closing. Instead, a call that needs the certificate
// rereads the files if ReloadInterval has passed since the last check. If the new files are
// invalid, the previous ones stay in use. It is safe for concurrent use.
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
		failedSum  [sha256.Size]byte // digest of the files that last failed to load
		unreported bool              // that failure has not been reported yet
		reason     string            // the reported failure, if any
	}
}

// CertStatus describes the certificate in use and the reloads so far.
type CertStatus struct {
	Identity       Identity
	NotAfter       time.Time // when the certificate or a CA that it depends on expires
	CAExpiresFirst bool      // NotAfter is that of a CA, so renewing the certificate does not help
	Reloads        uint64
	Failures       uint64 // rejected reloads
	Reason         string // why the current files are rejected; empty if they are in use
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

	r := &CertReloader{files: files, log: log, clock: clock, timeout: reloadTimeout}
	contents, sum, err := r.readFiles()
	if err != nil {
		return nil, err
	}

	bundle, err := r.parseFiles(contents)
	if err != nil {
		return nil, err
	}

	bundle.sum = sum
	r.bundle.Store(bundle)
	r.lastCheck.Store(clock().UnixNano())
	return r, nil
}

// fileContents holds the unparsed PEM files.
type fileContents struct{ cert, key, ca []byte }

// readSmallFile reads a file of at most maxFileBytes.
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
func (r *CertReloader) readFiles() (c fileContents, sum [sha256.Size]byte, err error) {
	h := sha256.New()
	for _, f := range [...]struct {
		path string
		to   *[]byte
	}{{r.files.Cert, &c.cert}, {r.files.Key, &c.key}, {r.files.CA, &c.ca}} {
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
func (r *CertReloader) parseFiles(c fileContents) (*certBundle, error) {
	cert, err := tls.X509KeyPair(c.cert, c.key)
	if err != nil {
		return nil, fmt.Errorf("certificate %s and key %s: %w: %w", r.files.Cert, r.files.Key, err, paging.ErrInvalid)
	}

	bundle := &certBundle{cert: &cert}
	if bundle.identity, err = Identify(cert.Leaf); err != nil {
		return nil, fmt.Errorf("%s: %w", r.files.Cert, err)
	}

	var roots []*x509.Certificate
	if r.files.CA != "" {
		if roots, err = parseCertificates(c.ca); err != nil {
			return nil, fmt.Errorf("%s: %w", r.files.CA, err)
		}
		bundle.roots = x509.NewCertPool()
		for _, root := range roots {
			bundle.roots.AddCert(root)
		}
	}

	chain, err := x509.ParseCertificates(slices.Concat(cert.Certificate...))
	if err != nil {
		return nil, fmt.Errorf("%s: %w: %w", r.files.Cert, err, paging.ErrInvalid)
	}
	bundle.notAfter = chainExpiry(chain, roots)
	return bundle, nil
}

// chainExpiry returns when a chain, which starts with its leaf, can no longer be verified against roots.
//
// While a CA is renewed or replaced, roots holds both the old and the new one, so the path that lasts longest
// counts. x509's Verify cannot find that path once it has expired.
func chainExpiry(chain, roots []*x509.Certificate) time.Time {
	byExpiry := func(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) }

	var pathExpiries []time.Time
	for i, cert := range chain {
		for _, root := range roots {
			isIssuer := bytes.Equal(cert.RawIssuer, root.RawSubject) && cert.CheckSignatureFrom(root) == nil
			if isIssuer {
				path := append(slices.Clone(chain[:i+1]), root)
				pathExpiries = append(pathExpiries, slices.MinFunc(path, byExpiry).NotAfter)
			}
		}
	}
	if len(pathExpiries) > 0 {
		return slices.MaxFunc(pathExpiries, time.Time.Compare)
	}

	// No root has signed the chain, so the roots verify only clients. Those need at least one valid root.
	needed := slices.Clone(chain)
	if len(roots) > 0 {
		needed = append(needed, slices.MaxFunc(roots, byExpiry))
	}
	return slices.MinFunc(needed, byExpiry).NotAfter
}

// current returns the certificates in use, reloading them first if a check is due.
func (r *CertReloader) current() *certBundle {
	now := r.clock().UnixNano()
	last := r.lastCheck.Load()

	// A check is also due if the clock has been set back.
	due := now-last >= int64(ReloadInterval) || now < last
	if due && r.reloading.CompareAndSwap(false, true) {
		r.lastCheck.Store(now)

		// Read on another goroutine, so that a hung file system cannot block handshakes.
		done := make(chan struct{})
		go func() {
			defer close(done)
			defer r.reloading.Store(false)
			r.reload()
		}()

		timer := time.NewTimer(r.timeout)
		defer timer.Stop()

		select {
		case <-done:
		case <-timer.C:
		}
	}
	return r.bundle.Load()
}

// reload switches to the files' contents if they have changed and are acceptable.
func (r *CertReloader) reload() {
	c, sum, err := r.readFiles()
	old := r.bundle.Load()
	var bundle *certBundle

	// Parse the files only if their contents have changed.
	if err == nil && sum != old.sum {
		bundle, err = r.parseFiles(c)
	}

	// Never replace a working certificate with one that would cut the node off from its cluster.
	switch {
	case err != nil || bundle == nil: // the files are invalid or unchanged
	case bundle.expired(r.clock()) && !old.expired(r.clock()):
		err = invalid("%s expired on %s", r.files.Cert, bundle.cert.Leaf.NotAfter.Format(time.RFC3339))
	case old.identity.Kind == Node && (bundle.identity.Kind != Node || bundle.identity.Cluster != old.identity.Cluster):
		err = invalid("%s identifies %s, not a node of cluster %s", r.files.Cert, bundle.identity, old.identity.Cluster)
	}

	r.mu.Lock()
	defer r.mu.Unlock()

	switch {
	case err != nil:
		r.rejectLocked(sum, err)
		return
	case bundle != nil:
		bundle.sum = sum
		r.bundle.Store(bundle)
		r.reloads.Add(1)
		r.log.Info("certificates reloaded", "identity", bundle.identity.String(), "expires", bundle.cert.Leaf.NotAfter)
	}

	r.mu.failedSum = [sha256.Size]byte{}
	r.mu.unreported = false
	r.mu.reason = ""
}

// rejectLocked records invalid files. A rotation replaces them one by one, so a failure is reported
// only when the same contents are seen twice, and then only once.
func (r *CertReloader) rejectLocked(sum [sha256.Size]byte, err error) {
	firstSeen := sum != r.mu.failedSum || (!r.mu.unreported && r.mu.reason == "")
	if firstSeen {
		r.mu.failedSum = sum
		r.mu.unreported = true
		return
	}
	if !r.mu.unreported {
		return // already reported
	}

	r.mu.unreported = false
	r.mu.reason = err.Error()
	r.failures.Add(1)
	r.log.Warn("rejected new certificates; keeping the previous ones", "error", err)
}

func (b *certBundle) expired(now time.Time) bool { return now.After(b.cert.Leaf.NotAfter) }

// Status returns the current status, reloading first if a check is due.
func (r *CertReloader) Status() CertStatus {
	bundle := r.current()
	r.mu.Lock()
	defer r.mu.Unlock()
	return CertStatus{
		Identity:       bundle.identity,
		NotAfter:       bundle.notAfter,
		CAExpiresFirst: bundle.notAfter.Before(bundle.cert.Leaf.NotAfter),
		Reloads:        r.reloads.Load(),
		Failures:       r.failures.Load(),
		Reason:         r.mu.reason,
	}
}

// Identity returns the identity in the node's certificate.
func (r *CertReloader) Identity() Identity { return r.current().identity }

// Certificate returns the certificate in use.
func (r *CertReloader) Certificate() (*tls.Certificate, error) { return r.current().cert, nil }

var errNoCA = errors.New("no CA file is configured")

// Roots returns the CAs that verify other parties.
func (r *CertReloader) Roots() (*x509.CertPool, error) {
	if roots := r.current().roots; roots != nil {
		return roots, nil
	}
	return nil, errNoCA
}

// ServerConfig returns the TLS configuration for a client listener that offers the given ALPN protocols.
// If require is set, clients must present a certificate. Without a CA, none is requested.
func (r *CertReloader) ServerConfig(require bool, protocols ...string) *tls.Config {
	base := &tls.Config{
		MinVersion:             tls.VersionTLS13,
		NextProtos:             protocols,
		SessionTicketsDisabled: true,
	}
	conf := base.Clone()

	// Build the configuration for each handshake, so that it uses the current certificate and CAs.
	conf.GetConfigForClient = func(*tls.ClientHelloInfo) (*tls.Config, error) {
		bundle, c := r.current(), base.Clone()
		c.Certificates = []tls.Certificate{*bundle.cert}
		if bundle.roots != nil {
			c.ClientCAs = bundle.roots
			c.ClientAuth = tls.VerifyClientCertIfGiven
			if require {
				c.ClientAuth = tls.RequireAndVerifyClientCert
			}
		}
		return c, nil
	}

	// The base configuration must have a certificate source too.
	conf.GetCertificate = func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return r.Certificate() }
	return conf
}

// PeerConfig returns the mutual TLS configuration for connections between cluster members.
func (r *CertReloader) PeerConfig() *peer.TLS {
	return &peer.TLS{Certificate: r.Certificate, Roots: r.Roots, IsNode: r.verifyPeer}
}

// verifyPeer returns paging.ErrDenied unless cert identifies a node of this cluster.
func (r *CertReloader) verifyPeer(cert *x509.Certificate) error {
	id, err := Identify(cert)
	if err != nil {
		return fmt.Errorf("%w: %w", err, paging.ErrDenied)
	}

	own := r.Identity()
	switch {
	case own.Kind != Node:
		return fmt.Errorf("local certificate %s identifies %s, not a node: %w", r.files.Cert, own, paging.ErrDenied)
	case id.Kind != Node || id.Cluster != own.Cluster:
		return fmt.Errorf("certificate identifies %s, not a node of cluster %s: %w", id, own.Cluster, paging.ErrDenied)
	}
	return nil
}

// ClientIdentity returns the possibly anonymous identity in a client's certificate. It returns
// paging.ErrDenied for another cluster or an unknown format.
func (r *CertReloader) ClientIdentity(cert *x509.Certificate) (Identity, error) {
	id, err := Identify(cert)
	if err != nil {
		return Identity{}, fmt.Errorf("%w: %w", err, paging.ErrDenied)
	}
	if own := r.Identity(); id.Kind != Anonymous && id.Cluster != own.Cluster {
		return Identity{}, fmt.Errorf("certificate identifies %s, but this node belongs to cluster %q: %w",
			id, own.Cluster, paging.ErrDenied)
	}
	return id, nil
}
