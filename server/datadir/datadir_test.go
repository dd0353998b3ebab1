package datadir

import (
	"bytes"
	"errors"
	"fmt"
	"hash/crc32"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/paging"
)

func TestIdentitySurvivesRestart(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "data")
	first, err := Open(dir)
	if err != nil {
		t.Fatal(err)
	}

	before, err := first.BumpIncarnation()
	if err != nil {
		t.Fatal(err)
	}
	if _, err := Open(dir); !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("a second node on the directory: %v, want unavailable", err)
	}

	first.Close()
	second, err := Open(dir)
	if err != nil {
		t.Fatal(err)
	}
	defer second.Close()

	after, err := second.BumpIncarnation()
	if err != nil {
		t.Fatal(err)
	}
	if after.Node != before.Node || after.Incarnation != before.Incarnation+1 {
		t.Errorf("identity after restart = %+v, want the next incarnation of %+v", after, before)
	}
}

func TestPurgesSurviveTheLossOfOneCopy(t *testing.T) {
	dir, err := Open(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	defer dir.Close()

	want := paging.PurgeList{{Selector: paging.Selector{Model: "m"}, Generation: 7}}
	if err := dir.WritePurges(want); err != nil {
		t.Fatal(err)
	}

	// The copies are damaged in turn, so each step depends on the repair in the one before.
	log := slog.New(slog.DiscardHandler)
	truncate := func(path string) error { return os.Truncate(path, 9) }
	for _, damage := range []func(string) error{os.Remove, truncate} {
		for _, name := range []string{PurgeFile, PurgeFile + copySuffix} {
			if err := damage(dir.Path(name)); err != nil {
				t.Fatal(err)
			}
			if got, err := dir.LoadPurges(log); err != nil || !slices.Equal(got, want) {
				t.Fatalf("%s is damaged: got %v, %v, want %v", name, got, err, want)
			}
		}
	}

	if err := errors.Join(os.Remove(dir.Path(PurgeFile)), truncate(dir.Path(PurgeFile+copySuffix))); err != nil {
		t.Fatal(err)
	}
	if _, err := dir.LoadPurges(log); !errors.Is(err, paging.ErrCorrupt) {
		t.Errorf("both copies are damaged: got %v, want %v", err, paging.ErrCorrupt)
	}
}

// Open rejects a directory with unknown or unreadable files, and leaves it unchanged.
func TestForeignDirectoriesAreNotModified(t *testing.T) {
	// checksummed completes a JSON object as atomicfile.WriteJSON does.
	checksummed := func(fields string) string {
		sum := crc32.Checksum([]byte(fields), crc32.MakeTable(crc32.Castagnoli))
		return fmt.Sprintf("%s,\"checksum\":\"%08x\"}\n", fields, sum)
	}

	for name, files := range map[string]map[string]string{
		"foreign files": {"thesis.tex": "text"},
		"foreign lock":  {"their.lock": "17"},
		"newer format": {
			IdentityFile: checksummed(`{"format":2,"node":"00112233445566778899aabbccddeeff","incarnation":3`),
		},
		"damaged":  {IdentityFile: `{"format":`},
		"short id": {IdentityFile: checksummed(`{"format":1,"node":"0011","incarnation":3`)},
	} {
		dir := t.TempDir()
		for file, text := range files {
			if err := os.WriteFile(filepath.Join(dir, file), []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
		}

		if _, err := Open(dir); !errors.Is(err, paging.ErrIncompatible) {
			t.Errorf("%s: got %v, want incompatible", name, err)
		}

		entries, err := os.ReadDir(dir)
		if err != nil || len(entries) != len(files) {
			t.Errorf("%s: the directory holds %v (%v), want only the original files", name, entries, err)
		}

		for file, text := range files {
			if got, err := os.ReadFile(filepath.Join(dir, file)); err != nil || string(got) != text {
				t.Errorf("%s: %s holds %q (%v), want it unchanged", name, file, got, err)
			}
		}
	}
}

// A damaged identity file is restored from its copy. With both damaged, the error gives the remedy.
func TestDamagedRecordsAreRestored(t *testing.T) {
	faults := map[string]func(path string, intact []byte) error{
		"deleted": func(path string, _ []byte) error { return os.Remove(path) },
		"truncated": func(path string, intact []byte) error {
			return os.WriteFile(path, intact[:len(intact)/2], 0o600)
		},
		"changed digit": func(path string, intact []byte) error {
			return os.WriteFile(path, bytes.Replace(intact, []byte("1"), []byte("3"), 1), 0o600)
		},
	}
	mustSucceed := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}

	for fault, damage := range faults {
		for _, name := range []string{IdentityFile, ClusterFile} {
			path := t.TempDir()
			dir, err := Open(path)
			mustSucceed(err)
			_, err = dir.BumpIncarnation()
			mustSucceed(errors.Join(err, dir.WriteCluster("cluster", nil), os.Mkdir(dir.Path(RaftDir), 0o700)))
			dir.Close()

			// With one copy damaged, the file is restored. The damaged version, if any, is
			// quarantined.
			intact, err := os.ReadFile(dir.Path(name))
			mustSucceed(errors.Join(err, damage(dir.Path(name), intact)))
			dir, err = Open(path)
			mustSucceed(err)
			dir.RepairRecords(slog.New(slog.DiscardHandler))
			dir.Close()
			quarantined, _ := os.ReadDir(dir.Path(QuarantineDir))
			got, _ := os.ReadFile(dir.Path(name))
			wantQuarantined := fault != "deleted"
			if !bytes.Equal(got, intact) || (len(quarantined) > 0) != wantQuarantined {
				t.Errorf("%s %s: restored %q and quarantined %v, want the intact file", name, fault, got, quarantined)
			}

			// With both copies damaged, reading fails with advice.
			mustSucceed(errors.Join(damage(dir.Path(name), intact), damage(dir.Path(name+copySuffix), intact)))
			_, identityErr := readIdentity(path)
			_, clusterErr := ReadCluster(path)
			err = errors.Join(identityErr, clusterErr)
			if !errors.Is(err, paging.ErrIncompatible) || !strings.Contains(err.Error(), "remove "+name) {
				t.Errorf("%s and its copy %s: got %v, want ErrIncompatible with a remedy", name, fault, err)
			}
		}
	}
}

func TestQuarantineIsBounded(t *testing.T) {
	path := filepath.Join(t.TempDir(), SessionsDir)
	var quarantined string
	for range maxQuarantined + 2 {
		err := os.Mkdir(path, 0o700)
		if err == nil {
			quarantined, err = Quarantine(path)
		}
		if err != nil {
			t.Fatal(err)
		}
	}

	entries, err := os.ReadDir(filepath.Dir(quarantined))
	if err != nil || len(entries) > maxQuarantined || entries[len(entries)-1].Name() != filepath.Base(quarantined) {
		t.Errorf("kept %v, %v; want at most %d, ending with %s", entries, err, maxQuarantined, quarantined)
	}
}

func TestFindLockHolder(t *testing.T) {
	const procLocks = "1: FLOCK  ADVISORY  WRITE 7 fe:00:246947 0 EOF\n" +
		"2: POSIX  ADVISORY  WRITE 8 fe:00:247 0 EOF\n" +
		"3: -> FLOCK  ADVISORY  WRITE 9 fe:00:247 0 EOF\n" +
		"short\n" +
		"4: FLOCK  ADVISORY  WRITE 10 fe:00:247 0 EOF\n" +
		"5: FLOCK  ADVISORY  WRITE 11 103:12345:247 0 EOF\n" +
		"6: FLOCK  ADVISORY  WRITE who fe:00:248 0 EOF\n"
	const (
		smallDev = 0xfe00     // major 0xfe, minor 0
		largeDev = 0x12310345 // major 0x103, minor 0x12345
	)
	for _, c := range []struct {
		dev, inode uint64
		want       int // PID, or 0 if there is no holder
	}{
		{smallDev, 247, 10}, // POSIX locks and waiters are skipped
		{smallDev, 246947, 7},
		{largeDev, 247, 11},
		{smallDev, 24, 0},     // only a prefix of a locked inode
		{smallDev, 248, 0},    // malformed PID
		{largeDev, 246947, 0}, // same inode on another device
	} {
		if got := findLockHolder(strings.NewReader(procLocks), c.dev, c.inode); got != c.want {
			t.Errorf("device %#x, inode %d: pid %d, want %d", c.dev, c.inode, got, c.want)
		}
	}
}
