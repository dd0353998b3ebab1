package datadir

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/paging"
)

// lockDir locks the directory itself, so that a failed start leaves no lock file behind.
func lockDir(path string) (*os.File, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	return lockFile(f)
}

// Lock creates and exclusively locks a file until it is closed or the process exits. It returns
// paging.ErrUnavailable if the lock is held.
func Lock(path string) (*os.File, error) {
	f, err := os.OpenFile(path, os.O_CREATE|os.O_RDONLY|syscall.O_NOFOLLOW, 0o600)
	if err != nil {
		return nil, err
	}
	return lockFile(f)
}

// lockFile locks f, and closes it on failure.
func lockFile(f *os.File) (*os.File, error) {
	if err := syscall.Flock(int(f.Fd()), syscall.LOCK_EX|syscall.LOCK_NB); err != nil {
		holder := describeLockHolder(f)
		f.Close()
		if errors.Is(err, syscall.EWOULDBLOCK) {
			return nil, fmt.Errorf("%s is locked by another node (%s); stop that node or use another path: %w",
				f.Name(), holder, paging.ErrUnavailable)
		}
		return nil, fmt.Errorf("lock %s: %w", f.Name(), err)
	}
	return f, nil
}

// describeLockHolder names the process that has locked f, for an error message.
func describeLockHolder(f *os.File) string {
	var st syscall.Stat_t
	if err := syscall.Fstat(int(f.Fd()), &st); err == nil {
		if locks, err := os.Open("/proc/locks"); err == nil {
			defer locks.Close()
			if pid := findLockHolder(locks, st.Dev, st.Ino); pid > 0 {
				return fmt.Sprintf("pid %d", pid)
			}
		}
	}
	return "process not visible; check other containers and machines that share the file system"
}

// findLockHolder returns the PID that holds a file's lock according to /proc/locks, or 0. A line
// looks like "1: FLOCK ADVISORY WRITE 1234 fe:00:247 0 EOF"; waiters have "->" as their second
// field.
func findLockHolder(locks io.Reader, dev, inode uint64) int {
	file := fmt.Sprintf("%02x:%02x:%d", unix.Major(dev), unix.Minor(dev), inode)
	lines := bufio.NewScanner(locks)
	for lines.Scan() {
		f := strings.Fields(lines.Text())
		if len(f) > 5 && f[1] == "FLOCK" && f[5] == file {
			pid, _ := strconv.Atoi(f[4]) // 0 if malformed
			return pid
		}
	}
	return 0
}
