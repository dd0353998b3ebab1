package nvme

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/paging"
)

// This file validates, locks and wipes the directory that holds a tier's files.

// The entries of a tier's directory (docs/reference/formats.md). They are created in this order, so
// that any state left by a crash can be told apart from a foreign directory.
const (
	lockName       = "LOCK"
	formatName     = "FORMAT"
	ownerName      = "OWNER"
	indexName      = "index"
	segmentDir     = "segments"
	tmpSuffix      = ".tmp"
	segSuffix      = ".seg"
	probeName      = "probe" + tmpSuffix
	speedProbeName = "speed" + tmpSuffix

	formatText = "kvtier-nvme 6\n"
)

// ErrInUse means that another Tier or process has the directory open. It also matches
// paging.ErrUnavailable.
var ErrInUse = fmt.Errorf("in use by another process: %w", paging.ErrUnavailable)

// Check reports, without modifying anything, whether Open would refuse a directory: with ErrInUse,
// or with paging.ErrIncompatible for foreign files or an unknown format. It blocks if the disk hangs.
func Check(dir string) error {
	vol := &diskVolume{dir: dir}
	if _, err := os.Stat(vol.path(lockName)); err == nil {
		lock, err := vol.Lock(lockName)
		if err != nil {
			return err
		}
		defer lock.Close()
	}
	_, err := new(directory).inspect(vol, dir)
	return err
}

// directory is a tier's locked directory, with what Open found in it.
type directory struct {
	lock     io.Closer
	isNew    bool // creation has not finished, so there are no pages
	hasIndex bool
	entries  []entry // contents of the segment directory
}

// openDirectory validates and locks the directory. One with foreign files or an unknown format is
// left untouched.
func openDirectory(vol volume, path string, mustExist bool) (*directory, error) {
	// Check before creating the directory or the lock file, so that a foreign directory is not
	// modified.
	d := new(directory)
	if _, err := d.inspect(vol, path); err != nil {
		return nil, err
	}
	if !mustExist {
		if err := vol.Mkdir(""); err != nil {
			return nil, fmt.Errorf("create %s: %w", path, err)
		}
	}

	lock, err := vol.Lock(lockName)
	if errors.Is(err, os.ErrNotExist) {
		return nil, fmt.Errorf("the directory does not exist; mount the disk or create it: %w", paging.ErrNotFound)
	}
	if err != nil {
		return nil, fmt.Errorf("lock %s: %w", path, err)
	}

	d.lock = lock
	if err := d.initialize(vol, path); err != nil {
		return nil, errors.Join(err, lock.Close())
	}
	return d, nil
}

// initialize repeats the check under the lock, in case another process changed the directory, and
// writes the format file if it is missing.
func (d *directory) initialize(vol volume, path string) error {
	formatted, err := d.inspect(vol, path)
	if err != nil || formatted {
		return err
	}
	if err := vol.PutFile(formatName, []byte(formatText)); err != nil {
		return fmt.Errorf("write %s: %w", filepath.Join(path, formatName), err)
	}
	return nil
}

// inspect verifies, without modifying any file, that the directory belongs to a tier, and records
// its contents in d. It reports whether the format file exists.
func (d *directory) inspect(vol volume, path string) (formatted bool, err error) {
	if formatted, err = checkDirectory(vol, path); err != nil {
		return false, err
	}
	if d.entries, err = vol.List(segmentDir); err != nil {
		return false, fmt.Errorf("list segments: %w: %w", err, paging.ErrIO)
	}
	if err := checkSegments(d.entries, path); err != nil {
		return false, err
	}

	root, err := vol.List("")
	if err != nil {
		return false, err
	}

	// The segment directory is created last, after the index, so it marks a completed creation.
	d.isNew = !hasEntry(root, segmentDir)
	d.hasIndex = hasEntry(root, indexName)
	return formatted, nil
}

func hasEntry(entries []entry, name string) bool {
	return slices.ContainsFunc(entries, func(e entry) bool { return e.name == name })
}

// checkDirectory validates the top-level entries and reports whether the format file exists.
func checkDirectory(vol volume, path string) (formatted bool, err error) {
	entries, err := vol.List("")
	if err != nil {
		return false, err
	}

	// A tier that has everything but its format file gets a specific error, because its files are
	// not foreign.
	formatted = hasEntry(entries, formatName)
	if !formatted && hasEntry(entries, lockName) && hasEntry(entries, indexName) && hasEntry(entries, segmentDir) {
		return false, fmt.Errorf("%s is missing; %s: %w",
			filepath.Join(path, formatName), discardAdvice(path), paging.ErrIncompatible)
	}

	// Check the format first, because a later one may have more files.
	if formatted {
		if err := checkFormat(vol, path); err != nil {
			return false, err
		}
	}

	// Reject unknown entries. Most known entries are created after the format file, and are invalid
	// without it.
	for _, e := range entries {
		switch e.name {
		case lockName, formatName, formatName + tmpSuffix, "lost+found":
			continue
		case ownerName, ownerName + tmpSuffix, probeName, speedProbeName, indexName, segmentDir:
			if formatted {
				continue
			}
		}
		return false, fmt.Errorf("%s contains %q, which is not part of a kvtier NVMe tier; use an empty directory: %w",
			path, e.name, paging.ErrIncompatible)
	}
	return formatted, nil
}

// checkFormat validates the format file, whose number is that of the release that introduced the format.
func checkFormat(vol volume, path string) error {
	text, err := vol.ReadFile(formatName)
	if err != nil || string(text) == formatText {
		return err
	}

	file := filepath.Join(path, formatName)
	var version release.Version
	if _, err := fmt.Sscanf(string(text), "kvtier-nvme %d\n", &version); err == nil {
		if err := release.CheckReadable(file, version, discardAdvice(path)); err != nil {
			return err
		}
	}
	return fmt.Errorf("%s has format %.40q, but this version reads %q; %s: %w",
		file, text, formatText, discardAdvice(path), paging.ErrIncompatible)
}

// discardAdvice is the remedy for a directory whose format is unknown.
func discardAdvice(path string) string {
	return fmt.Sprintf("the directory was not modified; to discard its cached pages, empty the directory %s", path)
}

// checkSegments returns paging.ErrIncompatible if the segment directory holds anything but
// segments.
func checkSegments(entries []entry, path string) error {
	for _, e := range entries {
		if !e.isSegment() {
			return fmt.Errorf("%s contains %q, which is not a segment: %w",
				filepath.Join(path, segmentDir), e.name, paging.ErrIncompatible)
		}
	}
	return nil
}

// segmentName returns the path of a segment file, relative to the tier's directory.
func segmentName(id paging.ExtentID) string {
	return filepath.Join(segmentDir, fmt.Sprintf("%010d%s", uint32(id), segSuffix))
}

// segmentNumber parses the base name of a finished segment file.
func segmentNumber(name string) (paging.ExtentID, bool) {
	digits, ok := strings.CutSuffix(name, segSuffix)
	if !ok || len(digits) != 10 {
		return 0, false
	}
	n, err := strconv.ParseUint(digits, 10, 32)
	return paging.ExtentID(n), err == nil && n > 0
}

// isSegment reports whether e is a segment file, finished or not.
func (e entry) isSegment() bool {
	_, ok := segmentNumber(strings.TrimSuffix(e.name, tmpSuffix))
	return ok && !e.isDir
}

// isTruncated reports whether a segment was truncated to less than one 4 KiB unit.
func (e entry) isTruncated() bool { return e.bytes >= 0 && e.bytes < paging.UnitBytes }

// removeLeftovers deletes temporary files and truncated segments.
func removeLeftovers(vol volume, entries []entry) error {
	var errs []error
	for _, e := range entries {
		if strings.HasSuffix(e.name, tmpSuffix) || e.isTruncated() {
			if err := vol.Remove(filepath.Join(segmentDir, e.name)); err != nil && !errors.Is(err, os.ErrNotExist) {
				errs = append(errs, err)
			}
		}
	}
	return errors.Join(errs...)
}

// resetIfCorrupt schedules a wipe at Close if err is paging.ErrCorrupt. Without the wipe, the tier
// would fail at every start, because the segments are useless without their index.
func (t *Tier) resetIfCorrupt(err error) error {
	if !errors.Is(err, paging.ErrCorrupt) {
		return err
	}
	t.indexCorrupt.Store(true)
	return fmt.Errorf("discarding all pages on this disk: %w", err)
}

// checkOwner records Config.Owner in a tier that has none. It returns paging.ErrCorrupt if the tier
// has another owner.
func (t *Tier) checkOwner() error {
	if t.cfg.Owner == "" {
		return nil
	}

	text, err := t.vol.ReadFile(ownerName)
	if errors.Is(err, os.ErrNotExist) {
		return t.vol.PutFile(ownerName, []byte(t.cfg.Owner+"\n"))
	}
	if err != nil {
		return err
	}
	if owner := strings.TrimSpace(string(text)); owner != t.cfg.Owner {
		return fmt.Errorf("the pages were left by an earlier node identity, %.64q: %w", owner, paging.ErrCorrupt)
	}
	return nil
}

// Remove deletes the tier in dir, and reports whether it had page files. It returns the errors of Check
// without modifying anything, and is safe to interrupt at any point.
func Remove(dir string) (hadPages bool, err error) {
	vol := &diskVolume{dir: dir}
	if entries, err := vol.List(""); err != nil || len(entries) == 0 {
		return false, err
	}
	d, err := openDirectory(vol, dir, true /* mustExist */)
	if err != nil {
		return false, err
	}
	defer d.lock.Close()

	if err := removePages(vol); err != nil {
		return false, err
	}

	// The format file goes after the entries that would look foreign without it.
	for _, name := range []string{indexName, probeName, ownerName + tmpSuffix, formatName, lockName} {
		if err := os.RemoveAll(vol.path(name)); err != nil {
			return false, err
		}
	}
	_ = unix.Rmdir(dir) // a mount point or a symbolic link stays
	return len(d.entries) > 0, nil
}

// removePages resets a tier, deleting only its own files. It is safe to interrupt at any point.
func removePages(vol volume) error {
	entries, err := vol.List(segmentDir)
	if err != nil {
		return fmt.Errorf("list segments: %w", err)
	}

	var names []string
	for _, e := range entries {
		if e.isSegment() {
			names = append(names, filepath.Join(segmentDir, e.name))
		}
	}

	// Without the segment directory, the next Open starts a new index. The owner file is deleted
	// last, so that another node cannot take over the pages after an interrupted wipe.
	for _, name := range append(names, speedProbeName, segmentDir, ownerName) {
		if err := vol.Remove(name); err != nil && !errors.Is(err, os.ErrNotExist) {
			return fmt.Errorf("reset the disk: %w", err)
		}
	}
	return nil
}
