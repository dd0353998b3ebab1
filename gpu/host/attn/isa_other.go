//go:build !amd64

package attn

import "github.com/kvtier/kvtier/gpu"

// Supported returns the ISAs that this CPU supports, fastest first.
func Supported() []ISA { return []ISA{Portable} }

func blocksFunc(_ ISA, t gpu.DType) func([]block) { return portableFunc(t) }

func readAll(_ ISA, b []byte) uint64 { return readPortable(b) }
