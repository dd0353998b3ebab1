package runcmd

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// This file refuses command lines from which the engine's own parser would drop one of kvtier's settings, such as
// a salt. No adapter could notice that.

// checkTransferForms fails if vLLM would discard a setting in its --kv-transfer-config.
func checkTransferForms(args []string, given options, replaced []option) error {
	for _, arg := range args {
		name, value, hasValue := strings.Cut(arg, "=")
		if name == "--config" && hasValue {
			if file, _, _ := parseOptions([]string{arg}, transferFlag); len(file.keys(transferFlag)) > 0 {
				return fmt.Errorf("vLLM does not read a file given as %s; write --config %s", arg, value)
			}
		}

		// vLLM merges dotted keys only if their flag is spelled alike.
		flag, _, isDotted := strings.Cut(strings.ReplaceAll(name, "_", "-"), ".")
		full := "--" + transferFlag
		isAbbreviated := flag != full && strings.HasPrefix(full, flag)
		if isDotted && isAbbreviated && strings.HasPrefix(flag, "--kv") {
			return fmt.Errorf("vLLM may discard %s; spell --%s in full", name, transferFlag)
		}
	}

	// Any dotted key replaces the whole JSON form.
	dotted := maps.Clone(given)
	delete(dotted, transferFlag)
	if given.has(transferFlag) && len(dotted.keys(transferFlag)) > 0 {
		return checkReplaced(dotted, append(replaced, option{transferFlag, given[transferFlag]}), transferFlag)
	}
	return checkReplaced(given, replaced, transferFlag)
}

// checkStorageBackend fails if SGLang would not create kvtier's storage backend, or not give it all settings.
func checkStorageBackend(given options) error {
	if given.count(dcpFlag) > 1 && hasHiCache(given) {
		return replaceHiCache(given)
	}
	// A decode engine can offload to the backend without a hierarchical cache.
	if !hasHiCache(given) && given[disaggregationFlag] != "decode" {
		return fmt.Errorf("--%s has no effect without --enable-hierarchical-cache; add that", storageFlag)
	}
	if given.isOn(linkerConfigFlag) {
		return fmt.Errorf("kvtier's storage backend does not read --%s; move its settings to --%s",
			linkerConfigFlag, storageConfigFlag)
	}
	return nil
}

// checkReplaced fails if a replaced value of one of the JSON flags has a setting that the value in effect lacks.
func checkReplaced(given options, replaced []option, flags ...string) error {
	for _, old := range replaced {
		if !slices.Contains(flags, old.name) {
			continue
		}
		kept := given.keys(old.name)
		for _, key := range jsonKeys(old.name, old.value) {
			// SGLang's adapters have no prefix for their keys.
			isOurs := strings.Contains(strings.ToLower(key+old.value), "kvtier") || old.name != transferFlag
			isSetting := strings.Contains(key, "extra_config.") || old.name == storageConfigFlag
			if isOurs && isSetting && !slices.Contains(kept, key) {
				return fmt.Errorf("the engine would discard %s, because it does not merge the values of --%s; "+
					"give all keys in one place and in one form", key, old.name)
			}
		}
	}
	return nil
}

// keys returns the dotted paths of all values that a JSON flag has, in either form.
func (o options) keys(flag string) (keys []string) {
	for name, value := range o {
		if name == flag || strings.HasPrefix(name, flag+".") {
			keys = append(keys, jsonKeys(name, value)...)
		}
	}
	return keys
}

// jsonKeys returns the dotted paths of the plain values in text, which is at path. A list's items share its path.
func jsonKeys(path, text string) (keys []string) {
	var object map[string]json.RawMessage
	var list []json.RawMessage
	if json.Unmarshal([]byte(text), &object) != nil && json.Unmarshal([]byte(text), &list) != nil {
		return []string{path}
	}
	for _, key := range slices.Sorted(maps.Keys(object)) {
		keys = append(keys, jsonKeys(path+"."+key, string(object[key]))...)
	}
	for _, item := range list {
		keys = append(keys, jsonKeys(path, string(item))...)
	}
	return keys
}
