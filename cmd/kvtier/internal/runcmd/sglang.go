package runcmd

import (
	"fmt"
	"maps"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// SGLang's flags that select an adapter.
const (
	linkerFlag        = "enable-unified-cache-external-linker"
	linkerBackendFlag = "unified-cache-external-linker-backend"
	linkerConfigFlag  = "unified-cache-external-linker-config"
	hicacheFlag       = "enable-hierarchical-cache"
	hicacheAliasFlag  = "enable-hicache" // a switch is on if either name is, so this is not among the aliases
	storageFlag       = "hicache-storage-backend"
	storageConfigFlag = "hicache-storage-backend-extra-config"
)

// SGLang's flags that decide which adapter can work.
const (
	tpFlag            = "tp-size"
	ppFlag            = "pp-size"
	dpFlag            = "dp-size"
	attentionDPFlag   = "attn-dp-size"
	cpFlag            = "attn-cp-size"
	dcpFlag           = "dcp-size"
	prefillCPFlag     = "enable-prefill-cp"
	unifiedMemoryFlag = "enable-unified-memory"
)

// SGLang's flags that decide on the layout of HiCache's host cache.
const (
	layerSplitFlag = "enable-dsa-cache-layer-split"
	hostLayoutFlag = "hicache-mem-layout"
)

// The values of linkerConfigFlag and storageConfigFlag that select kvtier's adapters.
const (
	linkerConfig  = `{"linker":"KvtierLinker","linker_module_path":"kvtier.sglang"}`
	storageConfig = `{"backend_name":"kvtier","module_path":"kvtier.sglang","class_name":"KvtierHiCache",` +
		`"interface_v1":1,"hicache_storage_pass_prefix_keys":true}`
)

// cacheConflicts are the switches with which neither adapter works.
var cacheConflicts = []string{"enable-lmcache", "disable-radix-cache", "enable-kv-cache-sharding"}

var (
	// unlinkable matches the architectures whose pools only HiCache can copy, in SGLang 1.0. With the linker,
	// Qwen3.8-Flash-Next would run without the cache, and ERNIE 5.5 would not start.
	unlinkable = regexp.MustCompile(`^(Qwen4(Exp|Moe)?For|Ernie5_5)`)

	// unlinkableName matches the names of those models. It is used only if the config.json is not on this machine.
	unlinkableName = regexp.MustCompile(`(?i)qwen3\.8-flash-next|ernie-5\.5`)
)

// sglangFlags are all flags that run reads, and whose abbreviations it must therefore expand.
var sglangFlags = slices.Concat(
	[]string{linkerFlag, linkerBackendFlag, linkerConfigFlag, hicacheFlag, hicacheAliasFlag},
	[]string{storageFlag, storageConfigFlag, hicacheSizeFlag, hicacheRatioFlag, hicachePolicyFlag, serversFlag},
	[]string{disaggregationFlag, attentionDPFlag},
	[]string{tpFlag, ppFlag, dpFlag, cpFlag, dcpFlag, prefillCPFlag, unifiedMemoryFlag, layerSplitFlag, hostLayoutFlag},
	cacheConflicts, pageSizeFlags, slices.Sorted(maps.Keys(aliases)),
)

// parseSGLang is parseOptions for SGLang, which also takes the model as the argument after "serve".
func parseSGLang(args []string) (given options, replaced []option, _ error) {
	if len(args) > 1 && args[0] == "serve" && !strings.HasPrefix(args[1], "-") {
		args = append([]string{"--" + modelFlag}, args[1:]...)
	}
	return parseOptions(args, sglangFlags...)
}

// sglangArgs returns the arguments that SGLang lacks: those of the linker if that can work, and otherwise those of
// the storage backend.
func sglangArgs(args []string) ([]string, error) {
	given, replaced, err := parseSGLang(args)
	if err != nil {
		return nil, err
	}
	if err := checkReplaced(given, replaced, linkerConfigFlag, storageConfigFlag); err != nil {
		return nil, err
	}
	if err := checkAnyAdapter(given); err != nil {
		return nil, err
	}

	var adapter []string
	switch {
	case hasStorageBackend(given):
		err = checkStorageBackend(given)
	case linkerObstacle(given) != "":
		adapter, err = storageArgs(given)
	case hasHiCache(given), given.isOn(storageFlag):
		err = replaceHiCache(given)
	default:
		adapter, err = linkerArgs(given)
	}
	if err != nil {
		return nil, err
	}

	layout, err := hostLayoutArgs(given)
	if err != nil {
		return nil, err
	}

	pageSize, _ := pageSizeArgs(given)
	return slices.Concat(pageSize, adapter, layout), nil
}

// hostLayoutArgs returns the layout that HiCache needs if the ranks divide the layers among them. With its default,
// SGLang starts, but crashes when it first copies a page to the host.
func hostLayoutArgs(given options) ([]string, error) {
	const layout = "layer_first"
	switch {
	case !given.isOn(layerSplitFlag):
		return nil, nil
	case given.has(hostLayoutFlag) && given[hostLayoutFlag] != layout:
		return nil, fmt.Errorf("with --%s, HiCache can copy pages only with --%s %s; use that", layerSplitFlag,
			hostLayoutFlag, layout)
	}
	return given.unlessGiven(hostLayoutFlag, layout), nil
}

// sglangNotices explains the choices of sglangArgs that cost hits or memory. It returns nothing for other commands.
func sglangNotices(command []string) (notices []string) {
	engine, args := findEngine(command)
	if engine != sglangEngine {
		return nil
	}
	given, _, _ := parseSGLang(args) // sglangArgs reports the error

	if _, notice := pageSizeArgs(given); notice != "" {
		notices = append(notices, notice)
	}
	switch obstacle := linkerObstacle(given); {
	case hasStorageBackend(given):
	case obstacle != "":
		notices = append(notices, fmt.Sprintf("%s rules out kvtier's linker, so SGLang gets HiCache with kvtier's "+
			"storage backend; %s", obstacle, storageSizing))
	case wantsExclusive(given) && !strings.Contains(given[linkerConfigFlag], "exclusive"):
		notices = append(notices, fmt.Sprintf("--%s has no effect on kvtier's linker; for the same effect, use %s; %s",
			hicachePolicyFlag, shellJoin("--"+linkerConfigFlag, advisedLinkerConfig(given)), exclusiveConditions))
	}
	return notices
}

// linkerObstacle returns the flag or the model that leaves only the storage backend, or "".
func linkerObstacle(given options) string {
	for _, flag := range []string{ppFlag, cpFlag} {
		if given.count(flag) > 1 {
			return "--" + flag
		}
	}
	for _, flag := range []string{prefillCPFlag, unifiedMemoryFlag} {
		if given.isOn(flag) {
			return "--" + flag
		}
	}

	architecture, name := readModel(given[modelFlag]).architecture, filepath.Base(given[modelFlag])
	if unlinkable.MatchString(architecture) || (architecture == "" && unlinkableName.MatchString(name)) {
		return "the model's KV cache"
	}
	return ""
}

// checkAnyAdapter fails if neither the linker nor the storage backend can work.
func checkAnyAdapter(given options) error {
	for _, flag := range cacheConflicts {
		if given.isOn(flag) {
			return fmt.Errorf("--%s rules out both kvtier's linker and its storage backend; remove it", flag)
		}
	}
	if obstacle := linkerObstacle(given); obstacle != "" && given.count(dcpFlag) > 1 {
		return fmt.Errorf("kvtier cannot cache for this engine, because %s rules out its linker and --%s its "+
			"storage backend; remove --%[2]s", obstacle, dcpFlag)
	}
	return nil
}

func hasHiCache(given options) bool {
	return given.isOn(hicacheFlag) || given.isOn(hicacheAliasFlag)
}

// hasStorageBackend reports whether the user has chosen kvtier's storage backend.
func hasStorageBackend(given options) bool {
	return given[storageFlag] == "dynamic" && mayName(given[storageConfigFlag], "KvtierHiCache")
}

// mayName reports whether an adapter's configuration names class. One of the form @FILE is left for SGLang to read.
func mayName(config, class string) bool {
	return strings.Contains(config, class) || strings.HasPrefix(config, "@")
}

// linkerArgs returns the arguments that the linker lacks.
func linkerArgs(given options) ([]string, error) {
	switch {
	case given.has(linkerFlag) && !given.isOn(linkerFlag):
		return nil, fmt.Errorf("the engine's --config turns off %s, which kvtier needs; remove that line", linkerFlag)
	case given.has(linkerBackendFlag) && given[linkerBackendFlag] != "dynamic":
		return nil, fmt.Errorf("--%s selects %s instead of kvtier; remove it", linkerBackendFlag,
			given[linkerBackendFlag])
	case given.has(linkerConfigFlag) && !mayName(given[linkerConfigFlag], "KvtierLinker"):
		return nil, fmt.Errorf("kvtier needs other values in --%s; set these there: %s", linkerConfigFlag, linkerConfig)
	case given.isOn(storageConfigFlag):
		return nil, fmt.Errorf("kvtier's linker does not read --%s; move its settings to linker_extra_config in --%s",
			storageConfigFlag, linkerConfigFlag)
	}
	return slices.Concat(
		given.unlessGiven(linkerFlag),
		given.unlessGiven(linkerBackendFlag, "dynamic"),
		given.unlessGiven(linkerConfigFlag, linkerConfig),
	), nil
}

// storageArgs returns the arguments that add the storage backend, for an engine that cannot use the linker. If the
// user has configured a cache, the error lists the changes instead.
func storageArgs(given options) ([]string, error) {
	needed := []string{"--" + storageFlag, "dynamic", "--" + storageConfigFlag, storageConfig}
	if !hasHiCache(given) {
		needed = slices.Insert(needed, 0, "--"+hicacheFlag)
	}

	conflicts := flagsOn(given, linkerFlag, linkerBackendFlag, linkerConfigFlag, storageFlag, storageConfigFlag)
	if len(conflicts) == 0 && !hasHiCache(given) {
		return needed, nil
	}
	return nil, &flagChangesError{
		reason: linkerObstacle(given) + " rules out kvtier's linker, so kvtier must be HiCache's storage backend",
		remove: conflicts,
		add:    needed,
		sizing: storageSizing,
	}
}

// flagsOn returns those of the named flags that are in effect, with their dashes.
func flagsOn(given options, names ...string) (flags []string) {
	for _, name := range names {
		if given.isOn(name) {
			flags = append(flags, "--"+name)
		}
	}
	return flags
}
