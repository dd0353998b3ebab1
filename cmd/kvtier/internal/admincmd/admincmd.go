// Package admincmd implements the commands that inspect and operate nodes and clusters.
package admincmd

import (
	"io"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/cmd/internal/cli"
)

// Commands returns the administration commands. They report progress on stderr.
func Commands(out *cli.Output, stderr io.Writer) []*cobra.Command {
	return []*cobra.Command{
		newStatus(out),
		newHealth(out, stderr),
		newTiers(out),
		newBlocks(out),
		newNamespaces(out, stderr),
		newTenants(out, stderr),
		newPurge(out, stderr),
		newNodes(out),
		newDrain(out, stderr),
		newUndrain(out),
		newRebalance(out, stderr),
		newAudit(out),
		newTrace(out, stderr),
		newVerify(out, stderr),
		newExplain(out),
		newSessions(out),
		newMigrate(out, stderr),
		newTop(out),
		newCert(out),
		newSnapshot(out),
	}
}
