package rpc

import (
	"bytes"
	"encoding/binary"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/attach"
)

// packedHashes returns n distinct block hashes in their wire form. Hash i starts with the number i.
func packedHashes(n int) []byte {
	b := make([]byte, 32*n)
	for i := range n {
		b[32*i], b[32*i+1], b[32*i+2] = byte(i), byte(i>>8), byte(i>>16)
	}
	return b
}

func TestDecodeHashes(t *testing.T) {
	repeated := append(packedHashes(3), packedHashes(2)[32:]...)
	for _, c := range []struct {
		name string
		b    []byte
		want string // error substring; empty for success
	}{
		{"one hash", packedHashes(1), ""},
		{"maximum number of hashes", packedHashes(paging.MaxCallBlocks), ""},
		{"no hashes", nil, "at least one"},
		{"too many", packedHashes(paging.MaxCallBlocks + 1), "at most 1048576"},
		{"truncated", packedHashes(2)[:63], "multiple of 32"},
		{"repeated", repeated, "block 3 repeats block 1"},
	} {
		var dec decoder
		hashes, err := dec.decodeHashes(c.b)
		if c.want == "" {
			if err != nil || len(hashes) != len(c.b)/32 {
				t.Errorf("%s: got %d hashes, %v; want all decoded", c.name, len(hashes), err)
			}
			continue
		}
		if !errors.Is(err, paging.ErrInvalid) || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: got %v, want ErrInvalid with %q", c.name, err, c.want)
		}
	}
}

func TestDuplicatesAreFoundWithReusedDecoder(t *testing.T) {
	var dec decoder
	for n := 2; n < 300; n++ {
		b := packedHashes(n)
		copy(b[32*(n-1):], b[:32]) // the last repeats the first
		if _, err := dec.decodeHashes(b); err == nil {
			t.Fatalf("%d hashes: duplicate not found", n)
		}
		if _, err := dec.decodeHashes(packedHashes(n)); err != nil {
			t.Fatalf("%d distinct hashes were rejected: %v", n, err)
		}
	}
}

// Hashes crafted to collide exhaust the probe budget instead of taking quadratic time.
func TestDuplicatesAmongCollidingHashes(t *testing.T) {
	b := make([]byte, 32*65536)
	for i := range 65536 {
		b[32*i+20], b[32*i+21], b[32*i+22] = byte(i), byte(i>>8), byte(i>>16) // bytes 8 to 15 stay equal
	}

	var dec decoder
	if _, err := dec.decodeHashes(b); err != nil {
		t.Error(err)
	}

	// Without the seeded fallback, every entry would sit in one run at the start of the table.
	if run := slices.Index(dec.duplicates.table, 0); run > 1000 {
		t.Errorf("the table starts with a run of %d colliding entries", run)
	}

	copy(b[32*65000:], b[32*3:32*4])
	if _, err := dec.decodeHashes(b); !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("duplicate among colliding hashes: got %v, want ErrInvalid", err)
	}
}

func BenchmarkFindDuplicate64(b *testing.B) {
	hashes, err := appendHashes(nil, packedHashes(64))
	if err != nil {
		b.Fatal(err)
	}

	// Spread the bytes that the table hashes, as in real block hashes.
	for i := range hashes {
		binary.LittleEndian.PutUint64(hashes[i][8:], uint64(i)*0x9e3779b97f4a7c15)
	}

	var finder duplicateFinder
	b.ReportAllocs()
	for b.Loop() {
		if _, _, found := finder.find(hashes); found {
			b.Fatal("found a duplicate among distinct hashes")
		}
	}
}

func TestDecodeDuration(t *testing.T) {
	const defaultValue, limit = time.Second, time.Minute
	for _, c := range []struct {
		d    *durationpb.Duration
		want time.Duration // -1: an error
	}{
		{nil, defaultValue},
		{durationpb.New(0), defaultValue},
		{durationpb.New(limit), limit},
		{durationpb.New(limit + 1), -1},
		{durationpb.New(-1), -1},
		{&durationpb.Duration{Seconds: 1, Nanos: -5}, -1},
		{&durationpb.Duration{Seconds: 1 << 62}, -1},
	} {
		got, err := decodeDuration("timeout", c.d, defaultValue, limit)
		if c.want < 0 {
			if !errors.Is(err, paging.ErrInvalid) {
				t.Errorf("%v: got %v, %v, want an error", c.d, got, err)
			}
			continue
		}
		if err != nil || got != c.want {
			t.Errorf("%v: got %v, %v, want %v", c.d, got, err, c.want)
		}
	}
}

func TestValidateHello(t *testing.T) {
	const oldest = uint32(release.Previous)
	secret := bytes.Repeat([]byte{1}, 16)
	long := strings.Repeat("x", 65)
	for _, c := range []struct {
		name string
		h    *kvtierv1.Hello
		want error
	}{
		{"minimal", &kvtierv1.Hello{ProtocolVersion: oldest}, nil},
		{"newer version", &kvtierv1.Hello{ProtocolVersion: 9}, nil},
		{"group", &kvtierv1.Hello{ProtocolVersion: oldest, GroupId: "g", GroupSecret: secret}, nil},
		{"nil hello", nil, paging.ErrInvalid},
		{"no version", &kvtierv1.Hello{}, paging.ErrIncompatible},
		{"long name", &kvtierv1.Hello{ProtocolVersion: oldest, Engine: long}, paging.ErrInvalid},
		{"setting with a line break", &kvtierv1.Hello{
			ProtocolVersion: oldest, SettingDigests: map[string]uint32{"a\n": 1},
		}, paging.ErrInvalid},
		{"long setting", &kvtierv1.Hello{
			ProtocolVersion: oldest, SettingDigests: map[string]uint32{long + long: 1},
		}, paging.ErrInvalid},
		{"secret without group", &kvtierv1.Hello{ProtocolVersion: oldest, GroupSecret: secret}, paging.ErrInvalid},
		{"group without secret", &kvtierv1.Hello{ProtocolVersion: oldest, GroupId: "g"}, paging.ErrInvalid},
		{"short secret", &kvtierv1.Hello{
			ProtocolVersion: oldest, GroupId: "g", GroupSecret: secret[:15],
		}, paging.ErrInvalid},
		{"empty instance", &kvtierv1.Hello{ProtocolVersion: oldest, Instance: &kvtierv1.EngineInstance{}},
			paging.ErrInvalid},
		{"malformed previous attachment", &kvtierv1.Hello{ProtocolVersion: oldest, PreviousAttachment: secret[:3]},
			paging.ErrInvalid},
	} {
		if err := validateHello(c.h); !errors.Is(err, c.want) {
			t.Errorf("%s: got %v, want %v", c.name, err, c.want)
		}
	}
}

// Any input is either decoded within the limits or rejected with ErrInvalid.
func FuzzFetchRequest(f *testing.F) {
	f.Add(packedHashes(1), packedHashes(3), int64(5), int32(0), uint32(2))
	f.Add(packedHashes(2), packedHashes(1)[:31], int64(-5), int32(7), uint32(9))
	f.Fuzz(func(t *testing.T, ns, hashes []byte, timeout int64, nanos int32, mode uint32) {
		m := &kvtierv1.FetchRequest{
			NamespaceId: ns, BlockHashes: hashes, Timeout: &durationpb.Duration{Seconds: timeout, Nanos: nanos},
			Mode: kvtierv1.FetchMode(mode), WantedTier: kvtierv1.Tier(mode >> 8),
		}

		var dec decoder
		var r attach.FetchRequest
		err := dec.decodeFetch(m, &r)
		validCount := len(r.Hashes) > 0 && len(r.Hashes) <= paging.MaxCallBlocks
		validTimeout := r.Timeout >= 0 && r.Timeout <= maxFetchTimeout
		switch {
		case err != nil && !errors.Is(err, paging.ErrInvalid):
			t.Errorf("%v is not ErrInvalid", err)
		case err == nil && (!validCount || !validTimeout):
			t.Errorf("accepted %d hashes, timeout %v", len(r.Hashes), r.Timeout)
		}
	})
}
