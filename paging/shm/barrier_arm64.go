package shm

// loadBarrier completes earlier loads before later ones. An atomic load does not: on arm64, it only
// holds back the accesses that follow it.
func loadBarrier()

// StoreBarrier makes earlier stores visible before later ones. An atomic store does not: on arm64,
// it only waits for the accesses that precede it.
func StoreBarrier()
