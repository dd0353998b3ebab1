package admincmd

import (
	"bytes"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// nodeList translates between node IDs and names. An empty list falls back to IDs.
type nodeList []*kvtierv1.NodeStatus

// displayName returns a node's name, or its abbreviated ID.
func (nodes nodeList) displayName(id []byte) string {
	if len(id) == 0 {
		return "-"
	}
	i := slices.IndexFunc(nodes, func(n *kvtierv1.NodeStatus) bool { return bytes.Equal(n.Node, id) })
	if i >= 0 && nodes[i].Name != "" {
		return nodes[i].Name
	}
	return shortHex(id, 8)
}

// label returns the text that identifies a node in a plan file: its name if that is unambiguous,
// and otherwise its full ID.
func (nodes nodeList) label(id ids.NodeID) string {
	i := slices.IndexFunc(nodes, func(n *kvtierv1.NodeStatus) bool { return bytes.Equal(n.Node, id[:]) })
	if i >= 0 && nodes[i].Name != "" {
		if found, err := nodes.find(nodes[i].Name); err == nil && found == id {
			return nodes[i].Name
		}
	}
	return id.String()
}

// minIDDigits is the shortest accepted node ID prefix.
const minIDDigits = 4

// find resolves a node name or ID prefix, or returns paging.ErrInvalid.
func (nodes nodeList) find(text string) (ids.NodeID, error) {
	if id, err := ids.ParseNodeID(hexArgument(text)); err == nil {
		return id, nil
	}

	var matchingIDs, names []string
	for _, n := range nodes {
		names = append(names, n.Name)
		id := hex.EncodeToString(n.Node)
		if n.Name == text || (len(text) >= minIDDigits && strings.HasPrefix(id, strings.ToLower(text))) {
			matchingIDs = append(matchingIDs, id)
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
