//go:build nocuda || !linux || !(amd64 || arm64)

package rdma

import (
	"errors"
	"syscall"
)

func loadLibrary() error { return errors.New("this build of kvtier cannot load libibverbs") }

func call(uintptr, ...uintptr) (uintptr, syscall.Errno) { return 0, syscall.ENOSYS }
