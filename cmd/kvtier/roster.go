package main

import (
	"fmt"
	"slices"
	"strings"

	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/placement"
)

// roster is the nodes of a cluster, for people who know them by name. Empty, it knows
// none: then ids are shown, and read.
type roster []admin.NodeStatus

// short is what a table shows of a node.
func (r roster) short(id string) string {
	if id == "" {
		return "-"
	}
	if i := slices.IndexFunc(r, func(n admin.NodeStatus) bool { return n.Node == id }); i >= 0 && r[i].Name != "" {
		return r[i].Name
	}
	return id[:min(8, len(id))]
}

// label is what find reads again: the name of a node, or its id where the name says less.
func (r roster) label(id placement.NodeID) string {
	text := id.String()
	if i := slices.IndexFunc(r, func(n admin.NodeStatus) bool { return n.Node == text }); i >= 0 && r[i].Name != "" {
		if found, err := r.find(r[i].Name); err == nil && found == id {
			return r[i].Name
		}
	}
	return text
}

// idDigits is the fewest digits of an id that mean a node.
const idDigits = 4

// find is the node that a person means by a name, or by digits of its id. Errors:
// paging.ErrInvalid.
func (r roster) find(text string) (placement.NodeID, error) {
	if id, err := placement.ParseNodeID(text); err == nil {
		return id, nil
	}
	var found, names []string
	for _, n := range r {
		names = append(names, n.Name)
		if n.Name == text || len(text) >= idDigits && strings.HasPrefix(n.Node, strings.ToLower(text)) {
			found = append(found, n.Node)
		}
	}
	switch len(found) {
	case 0:
		return placement.NodeID{}, fmt.Errorf("node %q is not in the cluster, which has %s: %w", text, strings.Join(names, ", "), paging.ErrInvalid)
	case 1:
		return placement.ParseNodeID(found[0])
	}
	return placement.NodeID{}, fmt.Errorf("%d nodes are meant by %q: give more digits of the id (kvtier nodes -o json): %w", len(found), text, paging.ErrInvalid)
}
