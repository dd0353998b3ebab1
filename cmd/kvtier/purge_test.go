package main

import "testing"

// Invalid selections and dry runs leave the stored block in place, and a real purge removes it.
func TestPurgeCommands(t *testing.T) {
	socket := startServe(t)
	storeBlock(t, socket)

	runCommands(t, socket, []commandCase{
		{"namespaces", exitOK, "kvtier-test"},
		{"tenants -o json", exitOK, `"blocks": "1"`},
		{"purge --status", exitOK, "nothing has been purged"},
		{"purge", exitUsage, "select what to purge"},
		{"purge --all --tenant default", exitUsage, "cannot be combined"},
		{"purge --tenant= --model kvtier-test --yes", exitUsage, "--tenant must not be empty"},
		{"purge --model other --yes", exitFailed, `nothing matches model "other"`},
		{
			"purge --namespace 0000000000000000000000000000000000000000000000000000000000000000 --yes",
			exitFailed,
			"unknown",
		},
		{"purge --model kvtier-test --dry-run", exitOK, "nothing was purged"},
		{"namespaces -o json", exitOK, `"blocks": "1"`},
		{"purge --model kvtier-test --yes", exitOK, "done"},
		{"namespaces -o json", exitOK, `"blocks": "0"`},
		{"purge --status -o json", exitOK, `"state": "done"`},
	})
}
