package admincmd

import (
	"fmt"
	"slices"
	"strings"

	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
)

// nodeList translates between node IDs and names. An empty list falls back to IDs.
type nodeList []admin.NodeStatus

// displayName returns a node's name, or its abbreviated ID.
func (nodes nodeList) displayName(id string) string {
	if id == "" {
		return "-"
	}
	i := slices.IndexFunc(nodes, func(n admin.NodeStatus) bool { return n.Node == id })
	if i >= 0 && nodes[i].Name != "" {
		return nodes[i].Name
	}
	return id[:min(8, len(id))]
}

// label returns the text that identifies a node in a plan file: its name if that is unambiguous,
// and otherwise its full ID.
func (nodes nodeList) label(id ids.NodeID) string {
	text := id.String()
	i := slices.IndexFunc(nodes, func(n admin.NodeStatus) bool { return n.Node == text })
	if i >= 0 && nodes[i].Name != "" {
		if found, err := nodes.find(nodes[i].Name); err == nil && found == id {
			return nodes[i].Name
		}
	}
	return text
}

// minIDDigits is the shortest accepted node ID prefix.
const minIDDigits = 4

// find resolves a node name or ID prefix, or returns paging.ErrInvalid.
func (nodes nodeList) find(text string) (ids.NodeID, error) {
	if id, err := ids.ParseNodeID(text); err == nil {
		return id, nil
	}

	var matchingIDs, names []string
	for _, n := range nodes {
		names = append(names, n.Name)
		if n.Name == text || (len(text) >= minIDDigits && strings.HasPrefix(n.Node, strings.ToLower(text))) {
			matchingIDs = append(matchingIDs, n.Node)
		}
	}

	switch len(matchingIDs) {
	case 0:
		return ids.NodeID{}, fmt.Errorf("node %q is not in the cluster, which has %s: %w",
			text, strings.Join(names, ", "), paging.ErrInvalid)
	case 1:
		return ids.ParseNodeID(matchingIDs[0])
	}

	return ids.NodeID{}, fmt.Errorf("%d nodes match %q; use a longer ID (see kvtier nodes -o json): %w",
		len(matchingIDs), text, paging.ErrInvalid)
}
