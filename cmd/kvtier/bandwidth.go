package main

import (
	"strings"

	"github.com/kvtier/kvtier/paging/units"
)

// bandwidth is a flag of bytes a second: "500MiB" or "500MiB/s". 0: no limit.
type bandwidth int64

// Set implements pflag.Value.
func (b *bandwidth) Set(s string) error {
	size, err := units.ParseSize(strings.TrimSuffix(strings.TrimSpace(s), "/s"))
	*b = bandwidth(size)
	return err
}

// String implements pflag.Value.
func (b *bandwidth) String() string { return units.Size(*b).String() }

// Type implements pflag.Value.
func (b *bandwidth) Type() string { return "size/s" }
