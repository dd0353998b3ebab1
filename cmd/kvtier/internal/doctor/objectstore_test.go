package doctor

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/internal/atomicfile"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/objectstore/bucket/s3test"
)

func TestEmptyObjectStoreFailsOnceItWasUsed(t *testing.T) {
	c := &config.Config{Dir: t.TempDir(), ObjectStore: "file://" + t.TempDir(), ObjectStoreEpoch: 1}
	expect := func(want string) {
		t.Helper()
		if got := fmt.Sprint(checkObjectStore(t.Context(), nil, c)); !strings.Contains(got, want) {
			t.Errorf("got %s, want %q", got, want)
		}
	}

	expect("is empty")
	if err := atomicfile.WriteJSON(c.StoreEpochFile(), map[string]int{"epoch": 1}); err != nil {
		t.Fatal(err)
	}
	expect("set object-store-epoch to 2")
}

func TestBucketIsProbed(t *testing.T) {
	denied := s3test.Refuse(403, "AccessDenied")
	setting := func(name, xml string) s3test.Fault {
		return s3test.Reply(200, "<Configuration>"+xml+"</Configuration>").On("GET", name)
	}
	rule := func(kind, prefix, action string) s3test.Fault {
		const format = "<Rule><ID>r</ID><Status>Enabled</Status><Filter><Prefix>%s</Prefix></Filter>%s</Rule>"
		return setting(kind, fmt.Sprintf(format, prefix, action))
	}
	const expire = "<Expiration><Days>7</Days></Expiration>"
	const archive = "<Transition><StorageClass>GLACIER</StorageClass></Transition>"
	isLarge := func(r *http.Request) bool { return r.ContentLength > 100<<10 }
	dropRange := func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		r.Header.Del("Range")
		next.ServeHTTP(w, r)
	}

	for _, c := range []struct {
		fault         s3test.Fault
		verdict, text string
	}{
		{nil, verdictOK, "is empty"},
		{denied.On("PUT", ""), verdictFail, "cannot write"},
		{denied.On("PUT", "/purges/"), verdictFail, "cannot write"},
		{denied.On("GET", "/packs/"), verdictFail, "cannot read"},
		{denied.On("DELETE", ""), verdictFail, "cannot delete"},
		{denied.On("DELETE", "/purges/"), verdictWarn, "cannot delete"},
		{s3test.Reply(204, "").On("DELETE", ""), verdictFail, "cannot delete"},
		{s3test.Reply(200, strings.Repeat("x", 1024)).On("GET", "/packs/"), verdictFail, "other bytes"},
		{setting("list-type", "<IsTruncated>false</IsTruncated>"), verdictFail, "cannot list"},
		{s3test.Reply(413, "<html>").If(isLarge), verdictFail, "limit on uploads"},
		{dropRange, verdictWarn, "ignores Range"},
		{setting("versioning", "<Status>Enabled</Status>"), verdictWarn, "versioning is enabled"},
		{denied.On("GET", "versioning"), verdictWarn, "cannot tell"},
		{denied.On("GET", "lifecycle"), verdictWarn, "cannot check lifecycle"},
		{setting("object-lock", "<ObjectLockEnabled>Enabled</ObjectLockEnabled>"), verdictWarn, "Object Lock is"},
		{setting("uploads", "<Upload><Key>cache/x</Key></Upload>"), verdictWarn, "multipart"},
		{rule("lifecycle", "", expire), verdictFail, `rule "r" expires kvtier.json`},
		{rule("lifecycle", "cache/p", expire), verdictFail, "expires purges/"},
		{rule("lifecycle", "cache/packs/", expire), verdictOK, ""},
		{rule("lifecycle", "cache/packs/", archive), verdictWarn, "GLACIER"},
		{rule("lifecycle", "logs/", expire+archive), verdictOK, ""},
		{rule("replication", "", ""), verdictWarn, "replication copies"},
		{rule("replication", "logs/", ""), verdictOK, ""},
	} {
		s := s3test.Start(t)
		s.Inject(c.fault)
		cfg := &config.Config{Dir: t.TempDir(), ObjectStore: s.URL, ObjectStoreEpoch: 1, ObjectStoreBytes: 4 << 20}
		got := checkObjectStore(t.Context(), nil, cfg)
		if got.Verdict != c.verdict || !strings.Contains(got.Found, c.text) {
			t.Errorf("got %v, want %s with %q", got, c.verdict, c.text)
		}

		// A probe that could not be deleted does not make the prefix look foreign.
		if left := s.Keys(); len(left) > 0 {
			s.Inject(nil)
			again := checkObjectStore(t.Context(), nil, cfg)
			if c.text != "cannot delete" ||
				again.Verdict != verdictOK {
				t.Errorf("%v left %q, and then got %v", got, left, again)
			}
		}
	}
}

func TestDirectoryIsProbed(t *testing.T) {
	dir := t.TempDir()
	c := &config.Config{Dir: t.TempDir(), ObjectStore: "file://" + dir, ObjectStoreEpoch: 1, ObjectStoreBytes: 1 << 60}
	if err := os.MkdirAll(filepath.Join(dir, ".snapshot", "hourly"), 0o700); err != nil {
		t.Fatal(err)
	}
	got := checkObjectStore(t.Context(), nil, c)
	if got.Verdict != verdictWarn || !strings.Contains(got.Found, ".snapshot") ||
		!strings.Contains(got.Found, "fills up") {
		t.Errorf("got %v, want a warning of the snapshots and the size", got)
	}
	if entries, _ := os.ReadDir(dir); len(entries) != 1 {
		t.Errorf("the probes left %v", entries)
	}
}
