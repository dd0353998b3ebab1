//go:build linux && (amd64 || arm64) && !nocuda

package rdma

import (
	"fmt"
	"syscall"

	"github.com/ebitengine/purego"
)

// loadLibrary loads libibverbs and fills in entries.
func loadLibrary() error {
	// The providers, which libibverbs loads itself, need its symbols.
	handle, err := purego.Dlopen("libibverbs.so.1", purego.RTLD_NOW|purego.RTLD_GLOBAL)
	if err != nil {
		return fmt.Errorf("load libibverbs: %w", err)
	}

	for name, entry := range entries {
		if *entry, err = purego.Dlsym(handle, name); err != nil {
			return fmt.Errorf("libibverbs is too old: %w", err)
		}
	}
	return nil
}

// call calls a C function, and returns its result and errno.
//
//go:uintptrescapes
func call(function uintptr, args ...uintptr) (uintptr, syscall.Errno) {
	result, _, errno := purego.SyscallN(function, args...)
	return result, syscall.Errno(errno)
}
