package bucket

import (
	"context"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	awshttp "github.com/aws/aws-sdk-go-v2/aws/transport/http"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/objectstore/bucket/s3test"
)

const digits = "0123456789"

func mustOpen(t *testing.T, location string) Bucket {
	t.Helper()
	b, err := Open(location)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

func readRange(ctx context.Context, b Bucket, offset, length int64) (string, error) {
	body, err := b.Get(ctx, "x", offset, length)
	if err != nil {
		return "", err
	}
	defer body.Close()
	data, err := io.ReadAll(body)
	return string(data), err
}

// exercise makes each kind of request once.
func exercise(t *testing.T, b Bucket) {
	t.Helper()
	var got string
	err := errors.Join(
		b.Put(t.Context(), "x", []byte(digits)),
		Retry(t.Context(), 0, func(ctx context.Context) (err error) {
			got, err = readRange(ctx, b, 2, 4)
			return err
		}),
		b.List(t.Context(), "", func(o Object) bool { got += o.Name; return true }),
		b.Delete(t.Context(), "x"),
	)
	if err != nil || got != "2345x" {
		t.Errorf("got %q, %v", got, err)
	}
}

// setFile writes the file that an environment variable names.
func setFile(t *testing.T, variable, content string) {
	t.Helper()
	if name := os.Getenv(variable); name == "" || name == os.DevNull {
		t.Setenv(variable, filepath.Join(t.TempDir(), "file"))
	}
	if err := os.WriteFile(os.Getenv(variable), []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
}

func lacks(header, part string) func(*http.Request) bool {
	return func(r *http.Request) bool { return !strings.Contains(r.Header.Get(header), part) }
}

func TestEveryRequestIsRetried(t *testing.T) {
	for name, fault := range map[string]s3test.Fault{
		"SlowDown":          s3test.Refuse(503, "SlowDown"),
		"a proxy's page":    s3test.Reply(502, "<html><hr>Bad Gateway</html>"),
		"an error with 200": s3test.Refuse(200, "InternalError"),
		"a lost reply":      s3test.Cut,
	} {
		t.Run(name, func(t *testing.T) {
			s := s3test.Start(t)
			t.Setenv("AWS_MAX_ATTEMPTS", "10")
			s.Inject(fault.If(func(*http.Request) bool { return s.Requests()%2 == 1 }))
			if exercise(t, mustOpen(t, s.URL)); s.Requests() != 8 || len(s.Keys()) != 0 {
				t.Errorf("%d requests left %q", s.Requests(), s.Keys())
			}
		})
	}
}

func TestErrorClasses(t *testing.T) {
	s := s3test.Start(t)
	b := mustOpen(t, s.URL)
	for _, c := range []struct {
		fault s3test.Fault
		class error
		text  string
	}{
		{s3test.Refuse(503, "SlowDown"), ErrThrottled, "SlowDown"},
		{s3test.Reply(503, "<html><hr></html>"), ErrThrottled, "503"},
		{s3test.Reply(429, ""), ErrThrottled, "429"},
		{s3test.Refuse(400, "KMS.ThrottlingException"), ErrThrottled, "KMS"},
		{s3test.Refuse(500, "InternalError"), ErrInterrupted, "InternalError"},
		{s3test.Refuse(400, "RequestTimeout"), ErrInterrupted, "RequestTimeout"},
		{s3test.Refuse(409, "OperationAborted"), ErrInterrupted, "OperationAborted"},
		{s3test.Refuse(403, "RequestTimeTooSkewed"), ErrInterrupted, "clocks"},
		{s3test.Reply(200, "<!DOCTYPE html>Sign in"), ErrInterrupted, "error page"},
		{s3test.Reply(206, "0123", "Content-Range", "bytes 0-3/10"), ErrInterrupted, "range"},
		{s3test.Reply(206, "23", "Content-Range", "bytes 2-3/10"), ErrInterrupted, "unexpected EOF"},
		{s3test.Refuse(403, "InvalidObjectState"), ErrObject, "archived"},
		{s3test.Refuse(403, "AccessDenied"), ErrObject, "permissions"},
		{s3test.Refuse(400, "KMS.DisabledException"), ErrObject, "KMS key"},
		{s3test.Refuse(404, "NoSuchKey"), paging.ErrNotFound, ""},
		{s3test.Reply(404, "404 page not found"), nil, "404"},
		{s3test.Refuse(404, "NoSuchBucket"), nil, "does not exist"},
		{s3test.Refuse(403, "InvalidAccessKeyId"), nil, "credentials"},
		{s3test.Refuse(403, "QuotaExceeded"), nil, "quota"},
		{s3test.Refuse(301, "PermanentRedirect"), nil, "region"},
		{s3test.Refuse(416, "InvalidRange"), nil, "<nil>"},
	} {
		s.Inject(c.fault)
		_, err := readRange(t.Context(), b, 2, 4)
		for _, class := range []error{ErrThrottled, ErrInterrupted, ErrObject, paging.ErrNotFound} {
			if errors.Is(err, class) != errors.Is(c.class, class) || !strings.Contains(fmt.Sprint(err), c.text) {
				t.Errorf("got %v, want %q in the class %v", err, c.text, c.class)
				break
			}
		}
	}

	for value, want := range map[string]time.Duration{
		"3": 3 * time.Second, "Mon, 01 Jan 2024 00:00:05 GMT": 5 * time.Second, "-1": 0, "soon": 0,
	} {
		s.Inject(s3test.Reply(429, "", "Retry-After", value, "Date", "Mon, 01 Jan 2024 00:00:00 GMT"))
		_, err := readRange(t.Context(), b, 2, 4)
		if e, ok := errors.AsType[*classifiedError](err); !ok || e.retryAfter != want {
			t.Errorf("Retry-After %s: got %#v, want %v", value, err, want)
		}
	}
}

func TestClientAdjustsToTheStore(t *testing.T) {
	wrongRegion, storeTime := lacks("Authorization", "/eu-west-1/"), time.Now().Add(time.Hour).UTC()
	isSkewed := func(r *http.Request) bool {
		signed, _ := time.Parse("20060102T150405Z", r.Header.Get("X-Amz-Date"))
		return storeTime.Sub(signed).Abs() > 15*time.Minute
	}
	for name, fault := range map[string]s3test.Fault{
		"redirect": s3test.Refuse(301, "PermanentRedirect", "X-Amz-Bucket-Region", "eu-west-1").If(wrongRegion),
		"region":   s3test.Refuse(400, "AuthorizationHeaderMalformed: wrong; expecting 'eu-west-1'").If(wrongRegion),
		"Object Lock": s3test.Refuse(400, "InvalidRequest: Content-MD5 HTTP header is required").
			If(lacks("Content-Md5", "eB5eJF1ptWaXm4bijSPyxw==")).On(http.MethodPut, ""),
		"clock": func(w http.ResponseWriter, r *http.Request, next http.Handler) {
			w.Header().Set("Date", storeTime.Format(http.TimeFormat))
			s3test.Refuse(403, "RequestTimeTooSkewed").If(isSkewed)(w, r, next)
		},
		"ignored Range": func(w http.ResponseWriter, r *http.Request, next http.Handler) {
			r.Header.Del("Range")
			next.ServeHTTP(w, r)
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := s3test.Start(t)
			s.Inject(fault)
			if exercise(t, mustOpen(t, s.URL)); s.Requests() > 5 {
				t.Errorf("%d requests, want at most one that fails", s.Requests())
			}
		})
	}
}

func TestListingResumes(t *testing.T) {
	const objects = 3 * s3test.PageObjects
	s := s3test.Start(t)
	b := mustOpen(t, s.URL)
	for i := range objects {
		b.Put(t.Context(), fmt.Sprint(i), nil)
	}

	third := func(*http.Request) bool { return s.Requests() == 3 }
	rewrite := func(from, to string) s3test.Fault {
		return func(w http.ResponseWriter, r *http.Request, next http.Handler) {
			r.URL.RawQuery = strings.Replace(r.URL.RawQuery, from, to, 1)
			next.ServeHTTP(w, r)
		}
	}
	for name, fault := range map[string]s3test.Fault{
		"throttled":  s3test.Refuse(503, "SlowDown").If(third),
		"cut":        s3test.Fault(s3test.Cut).If(third),
		"unfinished": s3test.Reply(200, "<ListBucketResult><IsTruncated>false</IsTruncated>").If(third),
		"empty":      s3test.Reply(200, "").If(third),
		"a web page": s3test.Reply(200, "<html></html>").If(third),
		"V2 refused": s3test.Refuse(501, "NotImplemented").On(http.MethodGet, "list-type"),
		"V2 ignored": rewrite("list-type=2", "marker="),
	} {
		s.Inject(fault)
		listed := 0
		err := b.List(t.Context(), "", func(Object) bool { listed++; return true })
		if err != nil || listed != objects || s.Requests() > 4 {
			t.Errorf("%s: %d objects in %d requests: %v", name, listed, s.Requests(), err)
		}
	}

	s.Inject(rewrite("continuation-token", "ignored"))
	if err := b.List(t.Context(), "", func(Object) bool { return true }); err == nil {
		t.Error("an endless listing succeeded")
	}
}

func TestRejectedCredentialsAreReloaded(t *testing.T) {
	for code, status := range map[string]int{"ExpiredToken": 400, "InvalidAccessKeyId": 403, "AccessDenied": 403} {
		s := s3test.Start(t)
		t.Setenv("AWS_ACCESS_KEY_ID", "")
		rotate := func(key string) {
			setFile(t, "AWS_SHARED_CREDENTIALS_FILE", "[default]\naws_secret_access_key=s\naws_access_key_id="+key)
			s.Inject(s3test.Refuse(status, code).If(lacks("Authorization", "="+key+"/")))
		}

		rotate("first")
		b := mustOpen(t, s.URL)
		exercise(t, b)
		rotate("second")
		exercise(t, b)
	}
}

func TestCredentialsMayAppearLate(t *testing.T) {
	s := s3test.Start(t)
	t.Setenv("AWS_ACCESS_KEY_ID", "")
	setFile(t, "AWS_SHARED_CREDENTIALS_FILE", "")
	b := mustOpen(t, s.URL)
	if err := b.Put(t.Context(), "x", nil); !strings.Contains(fmt.Sprint(err), "find AWS credentials") {
		t.Errorf("Put = %v", err)
	}

	setFile(t, "AWS_SHARED_CREDENTIALS_FILE", "[default]\naws_secret_access_key=s\naws_access_key_id=k")
	testutil.Eventually(t, "they are found", func() bool { return b.Put(t.Context(), "x", nil) == nil })
}

func TestCABundle(t *testing.T) {
	server := httptest.NewUnstartedServer(s3test.Start(t))
	server.EnableHTTP2, server.Config.ErrorLog = true, log.New(io.Discard, "", 0)
	server.StartTLS()
	defer server.Close()

	location := "s3://bucket?endpoint=" + server.URL
	if err := mustOpen(t, location).Put(t.Context(), "x", nil); !strings.Contains(fmt.Sprint(err), "AWS_CA_BUNDLE") {
		t.Errorf("Put = %v", err)
	}

	openedBefore := mustOpen(t, location)
	certificate := &pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}
	setFile(t, "AWS_CA_BUNDLE", string(pem.EncodeToMemory(certificate)))
	exercise(t, mustOpen(t, location))
	exercise(t, openedBefore)
}

func TestEndpointAndAddressingStyle(t *testing.T) {
	const custom = "endpoint_url=http://store.invalid"
	for _, c := range []struct{ profile, options, host string }{
		{custom, "", "store.invalid"},
		{custom, "?addressing-style=virtual", "bucket.store.invalid"},
		{custom, "?endpoint=http://other.invalid", "other.invalid"},
		{"services=s\n[services s]\ns3=\n  " + custom, "", "store.invalid"},
		{"region=eu-west-1", "", "bucket.s3.eu-west-1.amazonaws.com"},
		{"use_fips_endpoint=true", "?region=us-west-2", "bucket.s3-fips.us-west-2.amazonaws.com"},
		{"", "?addressing-style=path", "s3.us-east-1.amazonaws.com"},
		{"", "?endpoint=http://virtual.invalid", "bucket.virtual.invalid"},
	} {
		s := s3test.Start(t)
		s.Inject(s3test.Refuse(400, "PathStyleRequestNotAllowed").On(http.MethodGet, "//virtual."))
		setFile(t, "AWS_CONFIG_FILE", "[default]\n"+c.profile+"\n")
		b := mustOpen(t, "s3://bucket"+c.options).(*s3Bucket)

		// The server is the proxy for all hosts. Go reads HTTP_PROXY only once per process.
		var host string
		settings := b.client.settings.Load()
		settings.http = awshttp.NewBuildableClient().WithTransportOptions(func(transport *http.Transport) {
			transport.Proxy = func(r *http.Request) (*url.URL, error) {
				host = r.URL.Host
				return url.Parse(s.Endpoint)
			}
		})
		if _, err := readRange(t.Context(), b, 0, 0); host != c.host {
			t.Errorf("%+v: the request went to %q: %v", c, host, err)
		}
	}

	for _, options := range []string{"addressing-style=dns", "endpoint=store:9000", "kms-key=k", "sse=x", "x=y"} {
		if _, err := Open("s3://bucket?" + options); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("%s: got %v", options, err)
		}
	}
}
