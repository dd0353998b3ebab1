// Package kernels embeds the CUDA kernels as PTX 7.8 for sm_80. build.sh compiles them from the .cu
// files, and the result is checked in so that building kvtier needs no CUDA compiler.
//
// The sources build with clang (for the PTX), with nvcc (for comparison) and with g++ (for the stub
// driver in ../testdata/stub).
package kernels

import (
	"bytes"
	"compress/gzip"
	"embed"
	"fmt"
	"io"
)

//go:embed *.ptx.gz
var files embed.FS

// Modules lists the names of the embedded modules. Pass one to PTX to get its code.
var Modules = []string{"decode_bf16", "decode_fp16", "decode_fp32"}

// PTX returns a module's NUL-terminated text.
func PTX(module string) ([]byte, error) {
	packed, err := files.ReadFile(module + ".ptx.gz")
	if err != nil {
		return nil, fmt.Errorf("kernels: %w", err)
	}

	r, err := gzip.NewReader(bytes.NewReader(packed))
	if err != nil {
		return nil, fmt.Errorf("kernels: %s: %w", module, err)
	}

	text, err := io.ReadAll(r)
	if err != nil {
		return nil, fmt.Errorf("kernels: %s: %w", module, err)
	}
	return append(text, 0), nil
}
