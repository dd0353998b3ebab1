//go:build !e2e

package server_test

import (
	"testing"

	"go.uber.org/goleak"
)

// With the e2e tag, process_test.go provides a TestMain that can also run helper processes.
func TestMain(m *testing.M) { goleak.VerifyTestMain(m, ignoreGossipProbe) }
