package runcmd

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/kvtier/kvtier/tier/ram"
)

// SGLang's flags that decide how much HiCache holds on one server.
const (
	hicacheSizeFlag   = "hicache-size"  // in GB, for each rank
	hicacheRatioFlag  = "hicache-ratio" // of each rank's KV cache
	hicachePolicyFlag = "hicache-write-policy"

	disaggregationFlag = "disaggregation-mode"
	serversFlag        = "nnodes"
)

const (
	// writeBack is the policy that saves a page when the GPU evicts it, so that the two caches add up.
	writeBack = "write_back"

	defaultHiCacheRatio = "2"

	storageSizing = "every rank keeps a host cache, which --" + hicacheSizeFlag + " limits and the node's RAM " +
		"duplicates, so give the node a small --ram and a large --nvme"

	// exclusiveConditions are those that the engine's arguments do not show.
	exclusiveConditions = `keep "exclusive" only if each conversation stays on one engine, and give kvtier ` +
		"--nvme 0, because a node with a disk ignores it; behind a round-robin balancer, it can triple the prefill"
)

// flagChangesError is the refusal of a command, with the changes after which run accepts it.
type flagChangesError struct {
	reason string
	remove []string // flags without their values
	add    []string
	sizing string
	note   string // may be empty
}

func (c *flagChangesError) Error() string {
	lines := []string{c.reason + "; change the engine's arguments or its --config file:"}
	if len(c.remove) > 0 {
		lines = append(lines, "remove: "+strings.Join(c.remove, " "))
	}
	lines = append(lines, "add:    "+shellJoin(c.add...), "memory: "+c.sizing)
	if c.note != "" {
		lines = append(lines, "note:   "+c.note)
	}

	// Settings such as a salt separate one user's pages from another's, so they must not get lost.
	if slices.Contains(c.remove, "--"+linkerConfigFlag) || slices.Contains(c.remove, "--"+storageConfigFlag) {
		lines = append(lines, "keep:   any of kvtier's settings in the removed JSON, such as a salt; the linker reads "+
			"them in linker_extra_config")
	}
	return strings.Join(lines, "\n  ")
}

// replaceHiCache returns the refusal that says how to replace HiCache with the linker.
func replaceHiCache(given options) error {
	remove := flagsOn(given, hicacheFlag, hicacheAliasFlag, linkerBackendFlag, linkerConfigFlag)
	for _, name := range slices.Sorted(maps.Keys(given)) {
		if strings.HasPrefix(name, "hicache-") {
			remove = append(remove, "--"+name)
		}
	}

	reason := "kvtier's linker replaces HiCache, and SGLang cannot run both"
	if given.count(dcpFlag) > 1 && hasStorageBackend(given) {
		reason = fmt.Sprintf("--%s rules out kvtier's storage backend, but not its linker", dcpFlag)
	}
	refusal := &flagChangesError{
		reason: reason,
		remove: remove,
		add: []string{
			"--" + linkerFlag, "--" + linkerBackendFlag, "dynamic", "--" + linkerConfigFlag, advisedLinkerConfig(given),
		},
		sizing: linkerSizing(given),
	}
	if wantsExclusive(given) {
		refusal.note = exclusiveConditions
	}
	return refusal
}

// wantsExclusive reports whether the linker's setting "exclusive" should replace HiCache's policy. Other engines miss
// what an exclusive one holds, so no argument may suggest that conversations move.
func wantsExclusive(given options) bool {
	// SGLang spreads requests over its replicas. A storage backend is either a disk or a pool that engines share.
	hasReplicas := given.count(dpFlag) > 1 || given.count(attentionDPFlag) > 1
	if hasReplicas || given.isOn(storageFlag) {
		return false
	}

	// A decode engine gets each prompt from a prefill engine.
	return given[hicachePolicyFlag] == writeBack && given[disaggregationFlag] != "decode"
}

// advisedLinkerConfig returns the linker's configuration that corresponds to HiCache's policy. It keeps the settings
// that the user has given to kvtier's linker.
func advisedLinkerConfig(given options) string {
	config := map[string]any{}
	if strings.Contains(given[linkerConfigFlag], "KvtierLinker") {
		_ = json.Unmarshal([]byte(given[linkerConfigFlag]), &config) // SGLang could not read a malformed one either
	}
	_ = json.Unmarshal([]byte(linkerConfig), &config) // a constant

	if wantsExclusive(given) {
		settings := map[string]any{"exclusive": true}
		own, _ := config["linker_extra_config"].(map[string]any)
		maps.Copy(settings, own)
		config["linker_extra_config"] = settings
	}
	return toJSON(config)
}

// linkerSizing says which --ram holds as many bytes of pages as the host caches of all ranks on this server.
func linkerSizing(given options) string {
	ranks := max(given.count(tpFlag)*given.count(ppFlag)*given.count(dpFlag)/given.count(serversFlag), 1)

	// As in SGLang, a size takes precedence over a ratio.
	if gigabytes, _ := strconv.ParseInt(given[hicacheSizeFlag], 10, 16); gigabytes > 0 {
		return fmt.Sprintf("give kvtier --ram %dGiB, which holds %d GB for each rank on this server (%d) and staging",
			ramGiB(ranks*gigabytes*1e9), gigabytes, ranks)
	}
	return fmt.Sprintf(`give kvtier a --ram of %s times the KV cache of all ranks on this server (%d), which SGLang `+
		`logs as "KV Cache is allocated", plus 4GiB and 1%% for staging`,
		cmp.Or(given[hicacheRatioFlag], defaultHiCacheRatio), ranks)
}

// ramGiB returns the smallest --ram, in GiB, that leaves pageBytes beside the staging memory.
func ramGiB(pageBytes int64) int64 {
	gib := pageBytes >> 30
	for gib<<30-ram.DefaultStagingBytes(gib<<30) < pageBytes {
		gib++
	}
	return gib
}
