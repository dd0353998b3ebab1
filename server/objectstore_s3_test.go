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
	"time"

	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"

	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/objectstore"
	"github.com/kvtier/kvtier/server/objectstore/bucket"
	"github.com/kvtier/kvtier/server/objectstore/bucket/s3test"
)

const (
	s3Bucket, s3Key, s3Secret = "kvtier", s3test.Key, s3test.Secret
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

	c, b := newS3Client(t, "http://"+address), must(bucket.Open("s3://"+s3Bucket+"?endpoint=http://"+address))
	testutil.Eventually(t, "SeaweedFS stores an object", func() bool {
		time.Sleep(100 * time.Millisecond)
		_, _ = c.CreateBucket(t.Context(), &s3.CreateBucketInput{Bucket: new(s3Bucket)})
		return b.Put(t.Context(), "probe", []byte("x")) == nil
	})
	return address
}

func newS3Client(t *testing.T, endpoint string) *s3.Client {
	return s3.NewFromConfig(must(config.LoadDefaultConfig(t.Context())), func(o *s3.Options) {
		o.BaseEndpoint, o.Region, o.RetryMaxAttempts = &endpoint, "us-east-1", 1
	})
}

// faultyProxy delays every request, and injects faults.
type faultyProxy struct {
	url        string
	fault      atomic.Value // an s3test.Fault
	encryption atomic.Value // requested by the latest upload
}

func (p *faultyProxy) inject(f s3test.Fault) { p.fault.Store(f) }

func startProxy(t *testing.T, target string) *faultyProxy {
	p := new(faultyProxy)
	forward := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: target})
	forward.ErrorLog, forward.FlushInterval = log.New(io.Discard, "", 0), -1

	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		time.Sleep(s3Latency)
		if r.Method == http.MethodPut {
			p.encryption.Store(r.Header.Get("X-Amz-Server-Side-Encryption"))
		}
		if fault, _ := p.fault.Load().(s3test.Fault); fault != nil {
			fault(w, r, forward)
		} else {
			forward.ServeHTTP(w, r)
		}
	}))
	t.Cleanup(server.Close)
	p.url = server.URL
	return p
}

func TestObjectStoreOnS3(t *testing.T) {
	s3test.Isolate(t)
	proxy := startProxy(t, startSeaweedFS(t))
	options := "?endpoint=" + proxy.url
	newStore := func(t *testing.T) *testStore { return newTestStore(t, "s3://"+s3Bucket+"/"+t.Name(), options) }

	for name, test := range objectStoreTests {
		t.Run(name, func(t *testing.T) { test(t, newStore(t)) })
	}

	for name, test := range s3FaultTests {
		t.Run(name, func(t *testing.T) {
			defer proxy.inject(nil)
			test(t, newStore(t), proxy.inject)
		})
	}

	t.Run("NamesHarmfulSettings", func(t *testing.T) {
		c := newS3Client(t, proxy.url)
		must(
			c.CreateBucket(
				t.Context(),
				&s3.CreateBucketInput{Bucket: new("locked"), ObjectLockEnabledForBucket: new(true)},
			),
		)
		must(c.CreateBucket(t.Context(), &s3.CreateBucketInput{Bucket: new("versioned")}))
		must(c.PutBucketVersioning(t.Context(), &s3.PutBucketVersioningInput{
			Bucket:                  new("versioned"),
			VersioningConfiguration: &types.VersioningConfiguration{Status: types.BucketVersioningStatusEnabled},
		}))
		for name, want := range map[string]string{s3Bucket: "[]", "locked": "Object Lock is", "versioned": "versioning is"} {
			b := newTestStore(t, "s3://"+name, options).raw
			got := fmt.Sprint(objectstore.Probe(t.Context(), b, 1<<30, true /* isEmpty */))
			if !strings.Contains(got, want) || strings.Contains(got, "cannot") {
				t.Errorf("%s: got %s, want %q", name, got, want)
			}
		}

		n := newTestStore(t, "s3://versioned", options).start(t, nil)
		n.store(t, n.register(t, "m", 4096), blockHashes(0, 4))
		status := must(n.a.PurgeStatus(t.Context(), n.purge(t, paging.Selector{}, admin.PurgeDone)))
		if !strings.Contains(status.Nodes[0].Warning, "versioning is enabled") {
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
