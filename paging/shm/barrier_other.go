//go:build !arm64

package shm

// loadBarrier completes earlier loads before later ones, which amd64 always does.
func loadBarrier() {}

// StoreBarrier makes earlier stores visible before later ones, which amd64 always does.
func StoreBarrier() {}
