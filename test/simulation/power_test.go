//go:build simulation

package simulation

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/internal/check/failpoint"
	"github.com/kvtier/kvtier/server/datadir"
)

// syncedFiles holds each file's contents at its last sync, by inode. Names are always durable. Cache disks are left
// out, because copying them would take most of a run's time.
type syncedFiles map[uint64]fileImage

type fileImage struct {
	data []byte // up to the first hole
	size int64
}

func isInside(path, dirName string) bool { return strings.Contains(path, "/"+dirName+"/") }

// onSync runs before each fsync and fdatasync.
func (s syncedFiles) onSync(fd int) {
	link := fmt.Sprint("/proc/self/fd/", fd)
	path := must(os.Readlink(link))
	isSessionLog := isInside(path, datadir.SessionsDir) && filepath.Ext(path) == ".log"
	isLie := failpoint.On("sessions-skip-sync") && isSessionLog
	if !isInside(path, datadir.NVMeDir) && !isLie {
		s.record(link)
	}
}

func (s syncedFiles) record(path string) {
	fd := must(unix.Open(path, unix.O_RDONLY, 0))
	defer unix.Close(fd)
	var stat unix.Stat_t
	mustSucceed(unix.Fstat(fd, &stat))
	if stat.Mode&unix.S_IFMT != unix.S_IFREG {
		return
	}

	var end int64
	if stat.Size > 0 {
		end = must(unix.Seek(fd, 0, unix.SEEK_HOLE))
	}
	data := slices.Grow(s[stat.Ino].data[:0], int(end))[:end]
	must(unix.Pread(fd, data, 0))
	s[stat.Ino] = fileImage{data, stat.Size}
}

// recordTree makes a copied data directory durable.
func (s syncedFiles) recordTree(dir string) {
	eachMetadataFile(dir, func(path string, _ uint64) { s.record(path) })
}

func eachMetadataFile(dir string, visit func(path string, inode uint64)) {
	mustSucceed(filepath.Walk(dir, func(path string, info fs.FileInfo, err error) error {
		if err == nil && info.Mode().IsRegular() && !isInside(path, datadir.NVMeDir) {
			visit(path, info.Sys().(*syscall.Stat_t).Ino)
		}
		return err
	}))
}

// losePower is like kill, but most files lose what was written since their last sync.
func (p *process) losePower() {
	p.dirs++
	copyTree(p.dir, p.dataDir())
	eachMetadataFile(p.dir, func(path string, inode uint64) {
		if wasWrittenBack := oneIn(4); wasWrittenBack {
			return
		}
		synced, target := p.w.synced[inode], p.dataDir()+strings.TrimPrefix(path, p.dir)
		mustSucceed(errors.Join(os.WriteFile(target, synced.data, 0o600), os.Truncate(target, synced.size)))
	})
	p.w.synced.recordTree(p.dataDir())
	p.abandon()
}
