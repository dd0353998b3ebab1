package ram

import (
	"fmt"
	"io/fs"
	"slices"
	"strconv"
	"strings"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
)

// This file chooses the NUMA nodes over which the RAM tier spreads its memory.

// usableNUMANodes returns the nodes that the tier should span by default: those that the process's
// cpuset allows and that have both CPUs and memory. This excludes GPU and CXL memory. root is the
// root of the file system. The result is empty if the topology is unknown.
func usableNUMANodes(root fs.FS) []int {
	read := func(name string) string {
		text, _ := fs.ReadFile(root, name) // a missing file lists no nodes
		return string(text)
	}

	_, cpuset, restricted := strings.Cut(read("proc/self/status"), "Mems_allowed_list:")
	allowed := parseNodeList(cpuset)
	withCPUs := parseNodeList(read("sys/devices/system/node/has_cpu"))
	withMemory := parseNodeList(read("sys/devices/system/node/has_memory"))
	return slices.DeleteFunc(withMemory, func(node int) bool {
		return !slices.Contains(withCPUs, node) || (restricted && !slices.Contains(allowed, node))
	})
}

// parseNodeList parses the first line of text, which is in the kernel's list format: "0-2,5".
func parseNodeList(text string) (nodes []int) {
	line, _, _ := strings.Cut(text, "\n")
	for span := range strings.SplitSeq(strings.TrimSpace(line), ",") {
		from, to, isRange := strings.Cut(span, "-")
		if !isRange {
			to = from
		}

		first, firstErr := strconv.Atoi(from)
		last, lastErr := strconv.Atoi(to)
		if firstErr != nil || lastErr != nil {
			return nil
		}
		for node := first; node <= last; node++ {
			nodes = append(nodes, node)
		}
	}
	return nodes
}

// checkNUMANodes returns an error that names the first node on which memory cannot be placed.
func (c *Config) checkNUMANodes(nodes []int) error {
	for _, node := range nodes {
		mem, err := c.createExtent("kvtier-probe", paging.UnitBytes, shm.Options{NUMANode: node})
		if err != nil {
			return fmt.Errorf("cannot use NUMA node %d; check that it exists and that mbind is allowed: %w", node, err)
		}
		if err := mem.Close(); err != nil {
			return err
		}
	}
	return nil
}

// selectNUMANodes returns the nodes to spread the extents over, or none to leave it to the kernel.
func (c *Config) selectNUMANodes() ([]int, error) {
	if len(c.NUMANodes) > 0 || c.Topology == nil {
		return c.NUMANodes, c.checkNUMANodes(c.NUMANodes)
	}

	nodes := usableNUMANodes(c.Topology)
	if len(nodes) < 2 {
		return nil, nil
	}

	// Container runtimes often forbid mbind. That must not prevent startup, since the configuration
	// did not ask for NUMA placement.
	if err := c.checkNUMANodes(nodes); err != nil {
		c.Logger.Warn("cannot place RAM on NUMA nodes; allow mbind (CAP_SYS_NICE in a container)", "error", err)
		return nil, nil
	}
	return nodes, nil
}
