package runcmd

import (
	"encoding/json"
	"fmt"
	"maps"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// missingArgs returns the arguments to append to command so that it uses kvtier: none unless it starts vLLM or
// SGLang. If the user's arguments prevent that, the error says what to change.
func missingArgs(command []string) ([]string, error) {
	switch engine, args := findEngine(command); engine {
	case vllmEngine:
		return vllmArgs(args)
	case sglangEngine:
		return sglangArgs(args)
	}
	return nil, nil
}

// engine is an inference server whose arguments run completes.
type engine int

const (
	noEngine engine = iota
	vllmEngine
	sglangEngine
)

// findEngine returns the engine that command starts, and its arguments.
func findEngine(command []string) (_ engine, args []string) {
	program, args := filepath.Base(command[0]), command[1:]
	if pythonName.MatchString(program) {
		program, args = pythonProgram(args)
	}

	serves := len(args) > 0 && args[0] == "serve"
	switch {
	case serves && (program == "vllm" || program == "vllm.entrypoints.cli.main"), vllmModule.MatchString(program):
		return vllmEngine, args
	case serves && (program == "sglang" || program == "sglang.cli.main"), program == "sglang.launch_server":
		return sglangEngine, args
	}
	return noEngine, nil
}

var (
	pythonName = regexp.MustCompile(`^python(3(\.\d+t?)?)?$`)
	vllmModule = regexp.MustCompile(`^vllm\.entrypoints\.(.+\.)?(api_server|grpc_server|run_batch)(\.entry)?$`)

	// pythonOption matches a group of Python's short options that ends with one that takes a value, as in -um.
	pythonOption = regexp.MustCompile(`(?s)^-[a-zA-Z]*?([cmWX])(.*)$`)
)

// pythonProgram returns the module or the name of the script that Python runs with args, and its arguments.
func pythonProgram(args []string) (program string, rest []string) {
	for len(args) > 0 {
		arg := args[0]
		args = args[1:]
		if !strings.HasPrefix(arg, "-") {
			return filepath.Base(arg), args
		}
		match := pythonOption.FindStringSubmatch(arg)
		if match == nil {
			continue
		}

		option, value := match[1], match[2]
		if value == "" && len(args) > 0 {
			value, args = args[0], args[1:]
		}
		switch option {
		case "m":
			return value, args
		case "c":
			return "", nil
		}
	}
	return "", nil
}

// vLLM's flags.
const (
	transferFlag   = "kv-transfer-config"
	hashFlag       = "prefix-caching-hash-algo"
	offloadingFlag = "kv-offloading-size"
)

func vllmArgs(args []string) ([]string, error) {
	given, replaced, err := parseOptions(args, transferFlag, hashFlag, offloadingFlag)
	if err != nil {
		return nil, err
	}
	if given.isOn(offloadingFlag) {
		return nil, fmt.Errorf("--%s replaces kvtier's connector; remove it, and size the cache with --ram",
			offloadingFlag)
	}
	if err := checkTransferForms(args, given, replaced); err != nil {
		return nil, err
	}
	transfer, err := transferArgs(given)
	return append(given.unlessGiven(hashFlag, "sha256_cbor"), transfer...), err
}

// transferArgs returns what vLLM's --kv-transfer-config lacks.
func transferArgs(given options) (added []string, _ error) {
	needed := map[string]any{
		"kv_connector":             "KvtierConnector",
		"kv_connector_module_path": "kvtier.vllm",
		"kv_role":                  "kv_both",
		"kv_load_failure_policy":   "recompute",
	}

	// If any key is given as --kv-transfer-config.KEY, vLLM discards the flag's JSON form.
	config := map[string]any{}
	for name, value := range given {
		if key, found := strings.CutPrefix(name, transferFlag+"."); found {
			config[key] = strings.Trim(value, `"`)
		}
	}
	isDotted := len(config) > 0
	if !isDotted {
		if !given.has(transferFlag) {
			return []string{"--" + transferFlag, toJSON(needed)}, nil
		}
		if err := json.Unmarshal([]byte(given[transferFlag]), &config); err != nil {
			return nil, fmt.Errorf("--%s is not a JSON object: %w", transferFlag, err)
		}
	}

	// Another connector may contain kvtier's, as MultiConnector and the offloading tier do.
	if connector := config["kv_connector"]; connector != nil && connector != needed["kv_connector"] {
		if !strings.Contains(strings.ToLower(toJSON(config)), "kvtier") {
			return nil, fmt.Errorf("--%s selects %v, which does not use kvtier; remove it, or list both "+
				"connectors in a MultiConnector, with kvtier's as %s", transferFlag, connector, toJSON(needed))
		}
		delete(needed, "kv_connector")
		delete(needed, "kv_connector_module_path")
	}

	// Any role works. Keys cannot be added to the JSON form without replacing the user's argument.
	changes := map[string]any{}
	for _, key := range slices.Sorted(maps.Keys(needed)) {
		switch value := config[key]; {
		case value == nil && isDotted:
			added = append(added, fmt.Sprintf("--%s.%s=%s", transferFlag, key, needed[key]))
		case value == nil, value != needed[key] && key != "kv_role":
			changes[key] = needed[key]
		}
	}
	if len(changes) > 0 {
		return nil, fmt.Errorf("kvtier needs other values in --%s; set these there: %s", transferFlag, toJSON(changes))
	}
	return added, nil
}

// endpointOption matches the adapters' option that names a node, in its JSON and dotted forms.
var endpointOption = regexp.MustCompile(`endpoint(?:"\s*:\s*"|=)([^"]+)`)

// givenEndpoint returns the node that the engine's arguments name, or "". KV events have an endpoint too.
func givenEndpoint(args []string) string {
	for _, arg := range args {
		isAdapterConfig := strings.Contains(arg, "kv_connector_extra_config") || strings.Contains(arg, "KvtierLinker")
		if match := endpointOption.FindStringSubmatch(arg); match != nil && isAdapterConfig {
			return match[1]
		}
	}
	return ""
}
