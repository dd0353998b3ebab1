// Package s3test provides an in-memory S3 server on loopback. Like many servers outside AWS, it lacks
// checksum headers, chunked uploads, conditional writes and batch deletes, and reports the deletion of a
// missing object. It checks no signature; "make test-s3" runs a real server for that.
package s3test

import (
	"bytes"
	"cmp"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
)

// The credentials that Isolate sets.
const (
	Key    = "key"
	Secret = "secret"
)

// PageObjects is the length of a page of a listing.
const PageObjects = 10

// Isolate hides the machine's AWS settings and instance metadata from a test.
func Isolate(t testing.TB) {
	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "AWS_") {
			t.Setenv(name, "") // restores it afterwards
			_ = os.Unsetenv(name)
		}
	}
	t.Setenv("AWS_EC2_METADATA_DISABLED", "true")
	t.Setenv("AWS_CONFIG_FILE", os.DevNull)
	t.Setenv("AWS_SHARED_CREDENTIALS_FILE", os.DevNull)
	t.Setenv("AWS_ACCESS_KEY_ID", Key)
	t.Setenv("AWS_SECRET_ACCESS_KEY", Secret)
}

// Fault handles a request in place of next, which it may call.
type Fault func(w http.ResponseWriter, r *http.Request, next http.Handler)

// Reply answers with a fixed body, and headers as pairs of name and value.
func Reply(status int, body string, headers ...string) Fault {
	return func(w http.ResponseWriter, r *http.Request, _ http.Handler) {
		_, _ = io.Copy(io.Discard, r.Body)
		for pair := range slices.Chunk(headers, 2) {
			w.Header().Set(pair[0], pair[1])
		}
		w.WriteHeader(status)
		fmt.Fprint(w, body)
	}
}

// Refuse answers with an S3 error. A message may follow the code, after a colon.
func Refuse(status int, code string, headers ...string) Fault {
	code, message, _ := strings.Cut(code, ": ")
	return Reply(status, "<Error><Code>"+code+"</Code><Message>"+message+"</Message></Error>", headers...)
}

// Cut carries out a request, but breaks the connection halfway through the reply.
func Cut(w http.ResponseWriter, r *http.Request, next http.Handler) {
	sendHalf(w, r, next)
	panic(http.ErrAbortHandler)
}

// Stall is like Cut, but leaves the connection open.
func Stall(w http.ResponseWriter, r *http.Request, next http.Handler) {
	sendHalf(w, r, next)
	<-r.Context().Done()
}

func sendHalf(w http.ResponseWriter, r *http.Request, next http.Handler) {
	reply := httptest.NewRecorder()
	if next.ServeHTTP(reply, r); reply.Body.Len() > 0 {
		maps.Copy(w.Header(), reply.Header())
		w.WriteHeader(reply.Code)
		_, _ = w.Write(reply.Body.Bytes()[:reply.Body.Len()/2])
		_ = http.NewResponseController(w).Flush()
	}
}

// If limits f to some requests.
func (f Fault) If(applies func(*http.Request) bool) Fault {
	return func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		if applies(r) {
			f(w, r, next)
		} else {
			next.ServeHTTP(w, r)
		}
	}
}

// On limits f to the requests with a method whose URL contains part.
func (f Fault) On(method, part string) Fault {
	return f.If(func(r *http.Request) bool { return r.Method == method && strings.Contains(r.RequestURI, part) })
}

// Server holds one bucket, named "bucket". It is safe for concurrent use.
type Server struct {
	Endpoint string
	URL      string // of the prefix "cache"

	mu       sync.Mutex
	objects  map[string]object
	fault    Fault
	requests int
}

type object struct {
	data     []byte
	modified time.Time
}

// Start calls Isolate, and runs a server until the test ends.
func Start(t testing.TB) *Server {
	Isolate(t)
	s := &Server{objects: map[string]object{}}
	server := httptest.NewServer(s)
	t.Cleanup(server.Close)
	s.Endpoint, s.URL = server.URL, "s3://bucket/cache?endpoint="+server.URL
	return s
}

// Inject replaces the fault, which may be nil, and resets the count of requests.
func (s *Server) Inject(f Fault) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.fault, s.requests = f, 0
}

// Requests counts the requests since Inject, including those that are running.
func (s *Server) Requests() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.requests
}

// Keys returns the keys of all objects.
func (s *Server) Keys() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Sorted(maps.Keys(s.objects))
}

func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	s.mu.Lock()
	fault := s.fault
	s.requests++
	s.mu.Unlock()

	if fault != nil {
		fault(w, r, http.HandlerFunc(s.serve))
	} else {
		s.serve(w, r)
	}
}

func (s *Server) serve(w http.ResponseWriter, r *http.Request) {
	if data, err := io.ReadAll(r.Body); err == nil {
		s.execute(r, data)(w, r, nil)
	}
}

// execute carries out a request, and returns what sends the reply.
func (s *Server) execute(r *http.Request, data []byte) Fault {
	s.mu.Lock()
	defer s.mu.Unlock()

	key, query := strings.TrimPrefix(strings.TrimPrefix(r.URL.Path, "/bucket"), "/"), r.URL.Query()
	o, exists := s.objects[key]
	isUsed := func(header string) bool { return r.Header.Get(header) != "" }
	newer := []string{"X-Amz-Checksum-Crc32", "X-Amz-Checksum-Mode", "X-Amz-Trailer", "If-None-Match"}
	switch {
	case strings.Contains(r.Header.Get("Authorization"), "accept-encoding") || query.Has("x-id"):
		return Refuse(http.StatusForbidden, "SignatureDoesNotMatch")
	case query.Has("versioning"):
		return Reply(http.StatusOK, "<VersioningConfiguration/>")
	case query.Has("lifecycle"):
		return Refuse(http.StatusNotFound, "NoSuchLifecycleConfiguration")
	case query.Has("list-type") || query.Has("marker"):
		return Reply(http.StatusOK, s.listLocked(query))
	case key == "" || slices.ContainsFunc(newer, isUsed):
		return Refuse(http.StatusNotImplemented, "NotImplemented")
	case r.Method == http.MethodPut:
		s.objects[key] = object{data, time.Now()}
		return Reply(http.StatusOK, "")
	case !exists:
		return Refuse(http.StatusNotFound, "NoSuchKey")
	case r.Method == http.MethodDelete:
		delete(s.objects, key)
		return Reply(http.StatusNoContent, "")
	}
	return func(w http.ResponseWriter, r *http.Request, _ http.Handler) {
		http.ServeContent(w, r, "", o.modified, bytes.NewReader(o.data))
	}
}

func (s *Server) listLocked(query url.Values) string {
	after := cmp.Or(query.Get("continuation-token"), query.Get("marker"))
	keys := slices.DeleteFunc(slices.Sorted(maps.Keys(s.objects)), func(key string) bool {
		return key <= after || !strings.HasPrefix(key, query.Get("prefix"))
	})

	var page strings.Builder
	fmt.Fprintf(&page, "<ListBucketResult><IsTruncated>%v</IsTruncated>", len(keys) > PageObjects)
	if len(keys) > PageObjects && query.Has("list-type") {
		fmt.Fprintf(&page, "<NextContinuationToken>%s</NextContinuationToken>", keys[PageObjects-1])
	}
	for _, key := range keys[:min(len(keys), PageObjects)] {
		fmt.Fprintf(&page, "<Contents><Key>%s</Key><Size>%d</Size><LastModified>%s</LastModified></Contents>",
			key, len(s.objects[key].data), s.objects[key].modified.UTC().Format(time.RFC3339))
	}
	return page.String() + "</ListBucketResult>"
}
