package auth

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io/fs"
	"log/slog"
	"net/url"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"go.uber.org/goleak"
	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/internal/check/frozen"
	"github.com/kvtier/kvtier/paging"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func TestIdentityRoundTrip(t *testing.T) {
	ca, _ := newCA(t, "prod-1")
	for _, id := range []Identity{
		{Kind: Node, Name: "a.example.org"},
		{Kind: Client, Name: "vllm_1", Role: RoleNameEngine, Tenant: "chat"},
		{Kind: Client, Name: "ops", Role: RoleNameOperator},
		{Kind: Client, Name: "grafana", Role: RoleNameReadOnly, Tenant: "t-0.1_x"},
	} {
		pair, err := ca.Issue(CertRequest{Identity: id}, time.Now())
		if err != nil {
			t.Fatal(err)
		}

		frozen.Text(t, id.Name, pair.Leaf.URIs[0].String())
		id.Cluster = "prod-1"
		got, err := Identify(pair.Leaf)
		if err != nil {
			t.Errorf("%s: %v", id, err)
		}
		if diff := cmp.Diff(id, got); diff != "" {
			t.Errorf("%s (-want +got):\n%s", id, diff)
		}
	}
}

// A malformed kvtier URI is rejected. A URI with another scheme leaves the certificate anonymous.
func TestInvalidIdentities(t *testing.T) {
	for _, uris := range []string{
		"kvtier://c/node/",
		"kvtier://c/node",
		"kvtier:///node/a",
		"kvtier://c/king/a",
		"kvtier://c/node/a/b",
		"kvtier://c/node/a?role=operator",
		"kvtier://c/client/a",
		"kvtier://c/client/a?role=root",
		"kvtier://c/client/a?role=engine",
		"kvtier://c/client/a?role=engine&tenant=x%2Fy",
		"kvtier://c/client/a?role=operator&role=engine",
		"kvtier://c/client/a?role=operator&scope=x",
		"kvtier://c/client/a?role=operator#x",
		"kvtier://u@c/node/a",
		"kvtier://c:1/node/a",
		"kvtier://c.d/node/a",
		"kvtier://-c/node/a",
		"kvtier:c/node/a",
		"kvtier://c/node/a kvtier://c/node/b",
	} {
		cert := &x509.Certificate{}
		for u := range strings.FieldsSeq(uris) {
			parsed, err := url.Parse(u)
			if err != nil {
				t.Fatal(err)
			}
			cert.URIs = append(cert.URIs, parsed)
		}
		if id, err := Identify(cert); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("%s: %v, %v; want %v", uris, id, err, paging.ErrInvalid)
		}
	}

	other := &x509.Certificate{URIs: []*url.URL{{Scheme: "spiffe", Host: "c", Path: "/node/a"}}}
	if id, err := Identify(other); err != nil || id.Kind != Anonymous {
		t.Errorf("URI with another scheme: got %v, %v; want an anonymous identity", id, err)
	}
}

func TestInvalidCertRequests(t *testing.T) {
	ca, _ := newCA(t, "c")
	node := Identity{Kind: Node, Name: "a"}
	for what, r := range map[string]CertRequest{
		"no identity":       {},
		"engine, no tenant": {Identity: Identity{Kind: Client, Name: "a", Role: RoleNameEngine}},
		"unknown role":      {Identity: Identity{Kind: Client, Name: "a", Role: "root"}},
		"node with a role":  {Identity: Identity{Kind: Node, Name: "a", Role: RoleNameOperator}},
		"invalid name":      {Identity: Identity{Kind: Node, Name: "a/b"}},
		"invalid host":      {Identity: node, Hosts: []string{"a b"}},
		"client with a host": {Identity: Identity{Kind: Client, Name: "a", Role: RoleNameOperator},
			Hosts: []string{"h"}},
		"validity too short": {Identity: node, Validity: time.Second},
	} {
		if _, err := ca.Issue(r, time.Now()); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("%s: %v, want %v", what, err, paging.ErrInvalid)
		}
	}

	_, err := ca.Issue(CertRequest{Identity: node}, time.Now().Add(2*AuthorityValidity))
	if !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("Issue after the CA expired: got %v, want ErrInvalid", err)
	}

	// A certificate does not outlive its authority.
	pair, err := ca.Issue(CertRequest{Identity: node, Validity: 2 * AuthorityValidity}, time.Now())
	if err != nil || pair.Leaf.NotAfter.After(ca.cert.NotAfter) {
		t.Errorf("the certificate expires at %v, after its CA at %v (%v)", pair.Leaf.NotAfter, ca.cert.NotAfter, err)
	}

	for _, cluster := range []string{"", "a.b", "a_b", "-a", strings.Repeat("a", 64)} {
		if _, _, err := NewAuthority(cluster, time.Now(), time.Hour); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("NewAuthority(%q): got %v, want ErrInvalid", cluster, err)
		}
	}
}

func TestAuthorityRoundTrip(t *testing.T) {
	_, one := newCA(t, "one")
	_, two := newCA(t, "two")
	a, err := LoadAuthority(one.Cert, one.Key)
	if err != nil || a.Cluster() != "one" {
		t.Fatalf("LoadAuthority = %v, %v; want the CA of cluster one", a, err)
	}

	leaf, err := a.Issue(CertRequest{Identity: Identity{Kind: Node, Name: "a"}}, time.Now())
	if err != nil {
		t.Fatal(err)
	}

	for what, pair := range map[string][2][]byte{
		"key of another certificate": {one.Cert, two.Key},
		"not a CA certificate":       {leaf.Cert, leaf.Key},
		"no key":                     {one.Cert, one.Cert},
		"empty input":                {nil, nil},
	} {
		if _, err := LoadAuthority(pair[0], pair[1]); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("%s: %v, want %v", what, err, paging.ErrInvalid)
		}
	}
}

// WriteFiles writes nothing if any file exists, unless it is asked to replace them.
func TestFilesAreNotReplacedByAccident(t *testing.T) {
	dir := t.TempDir()
	key := filepath.Join(dir, "k")
	cert := filepath.Join(dir, "c")
	if err := WriteFiles([]File{{cert, []byte("old")}}, false); err != nil {
		t.Fatal(err)
	}

	both := []File{{key, []byte("new key")}, {cert, []byte("new cert")}}
	if err := WriteFiles(both, false); !errors.Is(err, fs.ErrExist) {
		t.Errorf("WriteFiles over an existing file: got %v, want %v", err, fs.ErrExist)
	}
	if _, err := os.Stat(key); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("stat of the key after the failed write: got %v, want fs.ErrNotExist", err)
	}
	if err := WriteFiles(both, true); err != nil {
		t.Fatal(err)
	}

	for _, f := range both {
		got, err := os.ReadFile(f.Path)
		if err != nil || !bytes.Equal(got, f.Bytes) {
			t.Errorf("%s holds %q (%v)", f.Path, got, err)
		}
		if info, err := os.Stat(f.Path); err != nil || info.Mode().Perm() != 0o600 {
			t.Errorf("%s has mode %v (%v), want 0600", f.Path, info.Mode(), err)
		}
	}

	if entries, err := os.ReadDir(dir); err != nil || len(entries) != 2 {
		t.Errorf("directory holds %v (%v), want only the key and the certificate", entries, err)
	}
}

func TestGossipKey(t *testing.T) {
	text := NewGossipKey()
	key, err := ParseGossipKey(text + "\n")
	if err != nil || len(key) != GossipKeyBytes || NewGossipKey() == text {
		t.Errorf("ParseGossipKey = %x, %v; want a random key of %d bytes", key, err, GossipKeyBytes)
	}

	for _, bad := range []string{"", "short", text[:20], text + text, "%%%"} {
		if _, err := ParseGossipKey(bad); !errors.Is(err, paging.ErrInvalid) ||
			(bad != "" && strings.Contains(err.Error(), bad)) {
			t.Errorf("ParseGossipKey(%q): got %v, want ErrInvalid without the key's text", bad, err)
		}
	}

	path := filepath.Join(t.TempDir(), "key")
	if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
		t.Fatal(err)
	}
	if err := os.Chmod(path, 0o644); err != nil { // whatever the umask
		t.Fatal(err)
	}
	if _, err := ReadGossipKey(path); !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("world-readable key file: got %v, want ErrInvalid", err)
	}
	if err := os.Chmod(path, 0o600); err != nil {
		t.Fatal(err)
	}

	if got, err := ReadGossipKey(path); err != nil || !bytes.Equal(got, key) {
		t.Errorf("ReadGossipKey = %x, %v; want %x", got, err, key)
	}
}

// certFixture holds a node's certificate files and a fake clock.
type certFixture struct {
	t      *testing.T
	files  CertFiles
	start  time.Time
	offset atomic.Int64 // nanoseconds by which the fake clock is ahead of start
	log    bytes.Buffer
}

func newCertFixture(t *testing.T) *certFixture {
	dir := t.TempDir()
	return &certFixture{
		t:     t,
		start: time.Now(),
		files: CertFiles{
			Cert: filepath.Join(dir, "cert"),
			Key:  filepath.Join(dir, "key"),
			CA:   filepath.Join(dir, "ca"),
		},
	}
}

// newCA returns a new authority for a cluster, and its key pair.
func newCA(t testing.TB, cluster string) (*Authority, *KeyPair) {
	t.Helper()
	ca, pair, err := NewAuthority(cluster, time.Now(), AuthorityValidity)
	if err != nil {
		t.Fatal(err)
	}
	return ca, pair
}

func (f *certFixture) clock() time.Time         { return f.start.Add(time.Duration(f.offset.Load())) }
func (f *certFixture) advance(by time.Duration) { f.offset.Add(int64(by)) }

func (f *certFixture) writeFile(path string, b []byte) {
	f.t.Helper()
	if err := os.WriteFile(path, b, 0o600); err != nil {
		f.t.Fatal(err)
	}
}

// installCert issues a certificate and writes it, its key and the CA to the fixture's files.
func (f *certFixture) installCert(ca *Authority, caPair *KeyPair, r CertRequest) *KeyPair {
	f.t.Helper()
	pair, err := ca.Issue(r, f.clock())
	if err != nil {
		f.t.Fatal(err)
	}
	f.writeFile(f.files.Key, pair.Key)
	f.writeFile(f.files.Cert, pair.Cert)
	f.writeFile(f.files.CA, caPair.Cert)
	return pair
}

// newReloader loads the fixture's files into a reloader that uses the fake clock.
func (f *certFixture) newReloader() *CertReloader {
	f.t.Helper()
	s, err := loadCerts(f.files, slog.New(slog.NewTextHandler(&f.log, nil)), f.clock)
	if err != nil {
		f.t.Fatal(err)
	}
	s.timeout = time.Minute // always wait for the reload, even on a busy machine
	return s
}

// isCurrentCert reports whether pair is the current certificate.
func isCurrentCert(s *CertReloader, pair *KeyPair) bool {
	c, err := s.Certificate()
	return err == nil && bytes.Equal(c.Certificate[0], pair.Leaf.Raw)
}

func TestReloadAcceptsOnlyValidFiles(t *testing.T) {
	fixture := newCertFixture(t)
	ca, caPair := newCA(t, "c")
	node := func(name string) CertRequest {
		return CertRequest{Identity: Identity{Kind: Node, Name: name}, Validity: 24 * time.Hour}
	}

	first := fixture.installCert(ca, caPair, node("first"))
	reloader := fixture.newReloader()
	statusAfterInterval := func() CertStatus {
		fixture.advance(ReloadInterval)
		return reloader.Status()
	}

	// New files are loaded once, after the reload interval.
	second := fixture.installCert(ca, caPair, node("second"))
	if reloader.Status().Identity.Name != "first" || !isCurrentCert(reloader, first) {
		t.Error("files were reloaded before the interval passed")
	}
	if status := statusAfterInterval(); status.Identity.Name != "second" || status.Reloads != 1 ||
		!isCurrentCert(reloader, second) {
		t.Errorf("after installing new files: got %+v, want the second certificate and 1 reload", status)
	}
	if status := statusAfterInterval(); status.Reloads != 1 {
		t.Errorf("with unchanged files: got %+v, want no further reload", status)
	}

	// A rotation replaces the key before the certificate. The brief mismatch is not a failure.
	third, err := ca.Issue(node("third"), fixture.clock())
	if err != nil {
		t.Fatal(err)
	}

	fixture.writeFile(fixture.files.Key, third.Key)
	if status := statusAfterInterval(); status.Failures != 0 || status.Reason != "" ||
		!isCurrentCert(reloader, second) {
		t.Errorf("after replacing only the key: got %+v, want the second certificate and no failure", status)
	}

	fixture.writeFile(fixture.files.Cert, third.Cert)
	if status := statusAfterInterval(); status.Identity.Name != "third" || status.Failures != 0 || status.Reloads != 2 {
		t.Errorf("after replacing key and certificate: got %+v, want the third certificate and 2 reloads", status)
	}

	// Each invalid set of files is rejected, counted and logged once, and the good one stays in
	// use.
	for what, corrupt := range map[string]func(){
		"malformed certificate":      func() { fixture.writeFile(fixture.files.Cert, []byte("no certificate")) },
		"key of another certificate": func() { fixture.writeFile(fixture.files.Key, first.Key) },
		"empty CA file":              func() { fixture.writeFile(fixture.files.CA, nil) },
		"missing key file":           func() { os.Remove(fixture.files.Key) },
		"oversized CA file":          func() { fixture.writeFile(fixture.files.CA, make([]byte, maxFileBytes+1)) },
		"expired certificate": func() {
			request := node("old")
			request.Validity = time.Minute
			fixture.advance(-time.Hour)
			fixture.installCert(ca, caPair, request)
			fixture.advance(time.Hour)
		},
		"client certificate": func() {
			operator := Identity{Kind: Client, Name: "ops", Role: RoleNameOperator}
			fixture.installCert(ca, caPair, CertRequest{Identity: operator, Validity: 24 * time.Hour})
		},
		"node of another cluster": func() {
			other, pair := newCA(t, "other")
			fixture.installCert(other, pair, node("good"))
		},
		"unknown URI parameter": func() { fixture.writeFile(fixture.files.Cert, certWithUnknownParam(t, ca, third)) },
	} {
		fixture.installCert(ca, caPair, node("good"))
		before := statusAfterInterval()
		if before.Reason != "" || before.Identity.Name != "good" {
			t.Fatalf("%s: before corrupting the files: got %+v, want the good certificate", what, before)
		}

		fixture.log.Reset()
		corrupt()
		for range 4 {
			statusAfterInterval()
		}

		status := reloader.Status()
		if status.Identity.Name != "good" || status.Reloads != before.Reloads || status.Failures != before.Failures+1 ||
			status.Reason == "" {
			t.Errorf("%s: got status %+v, want one more failure than %+v", what, status, before)
		}
		if count := strings.Count(fixture.log.String(), "rejected new certificates"); count != 1 {
			t.Errorf("%s: logged %d times, want once:\n%s", what, count, fixture.log.String())
		}
	}
}

// certWithUnknownParam returns a certificate for pair's key whose URI has an unknown parameter.
func certWithUnknownParam(t *testing.T, ca *Authority, pair *KeyPair) []byte {
	t.Helper()
	template := *pair.Leaf
	template.URIs = []*url.URL{{Scheme: scheme, Host: "c", Path: "/node/x", RawQuery: "only=reads"}}
	p, err := x509.CreateCertificate(nil, &template, ca.cert, pair.Leaf.PublicKey, ca.key)
	if err != nil {
		t.Fatal(err)
	}
	return encodeCertPEM(p)
}

func TestLoadCertsRejectsInvalidFiles(t *testing.T) {
	f := newCertFixture(t)
	if _, err := LoadCerts(f.files, nil); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("missing files: got %v, want fs.ErrNotExist", err)
	}

	ca, caPair := newCA(t, "c")
	f.installCert(ca, caPair, CertRequest{Identity: Identity{Kind: Node, Name: "a"}})
	f.writeFile(f.files.Cert, caPair.Cert)
	if _, err := LoadCerts(f.files, nil); !errors.Is(err, paging.ErrInvalid) ||
		!strings.Contains(err.Error(), f.files.Cert) {
		t.Errorf("certificate that does not match the key: got %v, want ErrInvalid with the file's path", err)
	}

	f.installCert(ca, caPair, CertRequest{Identity: Identity{Kind: Node, Name: "a"}})
	s, err := LoadCerts(CertFiles{Cert: f.files.Cert, Key: f.files.Key}, nil)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := s.Roots(); err == nil {
		t.Error("Roots succeeded without a CA")
	}

	conf, err := s.ServerConfig(false).GetConfigForClient(&tls.ClientHelloInfo{})
	if err != nil || conf.ClientAuth != tls.NoClientCert {
		t.Errorf("server config without a CA: got %v, %v; want no client certificate request", conf, err)
	}
}

// A hung file system does not block callers, and the current certificate stays in use.
func TestReloadWithHungFileSystem(t *testing.T) {
	fixture := newCertFixture(t)
	ca, caPair := newCA(t, "c")
	request := CertRequest{Identity: Identity{Kind: Node, Name: "n"}, Validity: 24 * time.Hour}
	current := fixture.installCert(ca, caPair, request)
	reloader := fixture.newReloader()
	reloader.timeout = reloadTimeout

	// Opening a FIFO blocks until it has a writer, which simulates the hung file system.
	if err := errors.Join(os.Remove(fixture.files.CA), unix.Mkfifo(fixture.files.CA, 0o600)); err != nil {
		t.Fatal(err)
	}

	for range 20 {
		fixture.advance(ReloadInterval)
		if !isCurrentCert(reloader, current) {
			t.Fatal("the certificate in use has changed")
		}

		// Only the first caller waits for the reload. A later wait would hang the test.
		reloader.timeout = time.Hour
	}

	writer, err := os.OpenFile(fixture.files.CA, os.O_WRONLY, 0) // unblocks the reload
	if err != nil {
		t.Fatal(err)
	}
	if err := writer.Close(); err != nil {
		t.Error(err)
	}

	for reloader.reloading.Load() {
		runtime.Gosched()
	}
}
