//go:build s3

package server_test

import (
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/iotest"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/server/objectstore"
	"github.com/kvtier/kvtier/server/objectstore/bucket"
)

const (
	s3Bucket, s3Key, s3Secret = "kvtier", "key", "secret"
	s3Latency                 = 5 * time.Millisecond
)

// startSeaweedFS runs the weed in PATH until the test ends, and returns the address of its S3 API.
func startSeaweedFS(t *testing.T) string {
	dir := t.TempDir()
	identities := filepath.Join(dir, "s3.json")
	err := os.WriteFile(identities, fmt.Appendf(nil, `{"identities": [{"name": "test", "actions": ["Admin"],
		"credentials": [{"accessKey": %q, "secretKey": %q}]}]}`, s3Key, s3Secret), 0o600)
	if err != nil {
		t.Fatal(err)
	}

	args := []string{
		"server", "-dir=" + dir, "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.volumeSizeLimitMB=256",
		"-volume.max=100", "-volume.minFreeSpace=0", "-s3", "-s3.config=" + identities, "-s3.port.iceberg=0",
	}
	var address string
	var reserved []net.Listener
	for _, flag := range []string{
		"master.port", "master.port.grpc", "volume.port", "volume.port.grpc", "filer.port", "filer.port.grpc",
		"s3.port.grpc", "s3.port",
	} {
		l := must(net.Listen("tcp", "127.0.0.1:0"))
		reserved, address = append(reserved, l), l.Addr().String()
		args = append(args, fmt.Sprintf("-%s=%d", flag, l.Addr().(*net.TCPAddr).Port))
	}
	for _, l := range reserved {
		l.Close()
	}

	weed := exec.Command("weed", args...)
	output := must(os.Create(filepath.Join(dir, "log")))
	weed.Dir, weed.Stderr = dir, output
	weed.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := weed.Start(); err != nil {
		t.Fatalf("%v; run make test-s3", err)
	}
	t.Cleanup(func() {
		_ = weed.Process.Kill()
		_ = weed.Wait()
		output.Close()
		if text := must(os.ReadFile(output.Name())); t.Failed() {
			t.Logf("the log of SeaweedFS ends with:\n%s", text[max(0, len(text)-2000):])
		}
	})

	c := must(minio.New(address, &minio.Options{Creds: credentials.NewStaticV4(s3Key, s3Secret, ""), MaxRetries: 1}))
	testutil.Eventually(t, "SeaweedFS stores an object", func() bool {
		time.Sleep(100 * time.Millisecond)
		_ = c.MakeBucket(t.Context(), s3Bucket, minio.MakeBucketOptions{})
		_, err := c.PutObject(t.Context(), s3Bucket, "probe", strings.NewReader("x"), 1, minio.PutObjectOptions{})
		return err == nil
	})
	return address
}

// faultyProxy delays every request. It fails or truncates the next requests for packs.
type faultyProxy struct {
	url                 string
	failures, truncated atomic.Int64 // to inject
	encryption          atomic.Value // requested by the latest upload
}

func startProxy(t *testing.T, target string) *faultyProxy {
	p := new(faultyProxy)
	isDue := func(r *http.Request, remaining *atomic.Int64) bool {
		return strings.Contains(r.URL.Path, "/packs/") && remaining.Add(-1) >= 0
	}

	forward := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: target})
	forward.ErrorLog, forward.FlushInterval = log.New(io.Discard, "", 0), -1
	forward.ModifyResponse = func(r *http.Response) error {
		if r.Request.Method == http.MethodGet && isDue(r.Request, &p.truncated) {
			half := io.MultiReader(io.LimitReader(r.Body, r.ContentLength/2), iotest.ErrReader(io.ErrClosedPipe))
			r.Body = struct {
				io.Reader
				io.Closer
			}{half, r.Body}
		}
		return nil
	}

	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		time.Sleep(s3Latency)
		if r.Method == http.MethodPut {
			p.encryption.Store(r.Header.Get("X-Amz-Server-Side-Encryption"))
		}
		if isDue(r, &p.failures) {
			http.Error(w, "injected", http.StatusServiceUnavailable)
			return
		}
		forward.ServeHTTP(w, r)
	}))
	t.Cleanup(server.Close)
	p.url = server.URL
	return p
}

func TestObjectStoreOnS3(t *testing.T) {
	t.Setenv("AWS_ACCESS_KEY_ID", s3Key)
	t.Setenv("AWS_SECRET_ACCESS_KEY", s3Secret)
	proxy := startProxy(t, startSeaweedFS(t))
	options := "?endpoint=" + proxy.url
	newStore := func(t *testing.T) *testStore { return newTestStore(t, "s3://"+s3Bucket+"/"+t.Name(), options) }

	for name, test := range objectStoreTests {
		t.Run(name, func(t *testing.T) { test(t, newStore(t)) })
	}

	t.Run("SurvivesErrorsAndTruncation", func(t *testing.T) {
		s := newStore(t)
		n := s.start(t, nil)
		ns := n.register(t, "m", 64<<10)
		proxy.failures.Store(2)
		for chain := range 3 {
			n.store(t, ns, blockHashes(10*chain, 4))
		}
		n.stop(t)

		n = s.start(t, inEpoch(2))
		n.register(t, "m", 64<<10)
		for chain, fault := range []*atomic.Int64{&proxy.failures, &proxy.truncated} {
			fault.Store(1)
			n.expectHits(t, ns, blockHashes(10*chain, 4), 4)
		}

		// A fault that outlasts the retry is a miss, and no reason to give up the pack.
		proxy.failures.Store(2)
		n.expectHits(t, ns, blockHashes(20, 4), 0)
		n.awaitStored(t, ns, blockHashes(20, 4)) // after a probe
		n.expectHits(t, ns, blockHashes(20, 4), 4)
		if status := n.status(); status.BadPacks != 0 || status.ReadRequests != 8 {
			t.Errorf("status = %v", status)
		}
	})

	t.Run("RequestsEncryption", func(t *testing.T) {
		b := must(bucket.Open("s3://" + s3Bucket + "/encrypted" + options + "&sse=AES256"))
		_ = b.Put(t.Context(), "x", []byte("x")) // SeaweedFS has no key
		if got := proxy.encryption.Load(); got != "AES256" {
			t.Errorf("the upload asked for the encryption %q", got)
		}
	})

	t.Run("UsesTheCredentialChain", func(t *testing.T) {
		file := filepath.Join(t.TempDir(), "config")
		for key, value := range map[string]string{
			"AWS_ACCESS_KEY_ID": "", "AWS_SECRET_ACCESS_KEY": "", "AWS_EC2_METADATA_DISABLED": "true",
			"AWS_CONFIG_FILE": file, "AWS_SHARED_CREDENTIALS_FILE": os.DevNull,
		} {
			t.Setenv(key, value)
		}
		put := func() error {
			return must(bucket.Open("s3://"+s3Bucket+"/chain"+options)).Put(t.Context(), "x", []byte("x"))
		}
		if err := put(); !strings.Contains(fmt.Sprint(err), "find AWS credentials") {
			t.Errorf("without credentials, Put = %v", err)
		}

		profile := "[profile p]\naws_access_key_id = " + s3Key + "\naws_secret_access_key = " + s3Secret + "\n"
		if err := os.WriteFile(file, []byte(profile), 0o600); err != nil {
			t.Fatal(err)
		}
		t.Setenv("AWS_PROFILE", "p")
		if err := put(); err != nil {
			t.Errorf("with a profile, Put = %v", err)
		}
	})

	t.Run("ExplainsBadSettings", func(t *testing.T) {
		for _, c := range []struct{ bucket, secret, want string }{
			{"missing", s3Secret, `bucket "missing" does not exist`},
			{s3Bucket, "wrong", "check the node's AWS credentials"},
		} {
			t.Setenv("AWS_SECRET_ACCESS_KEY", c.secret)
			s := newTestStore(t, "s3://"+c.bucket, options)
			awaitProblem(t, s.open(t, nil).testNode, c.want)
			if _, err := objectstore.Check(
				t.Context(),
				s.raw,
				1,  /* epoch */
				"", /* claimFile */
			); !strings.Contains(
				fmt.Sprint(err),
				c.want,
			) {
				t.Errorf("Check = %v, want %q", err, c.want)
			}
		}
	})
}
