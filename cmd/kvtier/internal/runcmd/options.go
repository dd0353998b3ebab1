package runcmd

import (
	"cmp"
	"encoding/json"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v3"
)

// options maps an engine's long flags, without the leading dashes, to their values. A switch is "true".
type options map[string]string

// option is one flag with its value.
type option struct{ name, value string }

// parseOptions reads an engine's arguments and its --config file, which they take precedence over. Abbreviations
// of the known flags are expanded. replaced has the values that lose to a different one for the same flag.
func parseOptions(args []string, known ...string) (given options, replaced []option, _ error) {
	given = options{}
	for i, arg := range args {
		arg, isFlag := strings.CutPrefix(arg, "--")
		if !isFlag || arg == "" {
			continue
		}
		name, value, hasValue := strings.Cut(arg, "=")
		if !hasValue {
			value = "true"
			if i+1 < len(args) && !strings.HasPrefix(args[i+1], "--") {
				value = args[i+1]
			}
		}
		name = canonicalName(name, known)
		if given.has(name) && given[name] != value {
			replaced = append(replaced, option{name, given[name]})
		}
		given[name] = value
	}
	if given["config"] == "" {
		return given, replaced, nil
	}

	var file map[string]any
	data, err := os.ReadFile(given["config"])
	if err == nil {
		err = yaml.Unmarshal(data, &file)
	}
	if err != nil {
		return nil, nil, fmt.Errorf("read the engine's --config: %w", err)
	}
	for key, value := range file {
		text, isText := value.(string)
		if !isText {
			text = toJSON(value)
		}
		if name := canonicalName(key, known); !given.has(name) {
			given[name] = text
		} else if given[name] != text {
			replaced = append(replaced, option{name, text})
		}
	}
	return given, replaced, nil
}

// aliases maps the other names of flags that take a value to the names that this package uses.
var aliases = map[string]string{
	"model":                           modelFlag,
	"tensor-parallel-size":            tpFlag,
	"pipeline-parallel-size":          ppFlag,
	"data-parallel-size":              dpFlag,
	"attention-data-parallel-size":    attentionDPFlag,
	"decode-context-parallel-size":    dcpFlag,
	"attention-context-parallel-size": cpFlag,
}

// canonicalName spells a flag with dashes and in full, and resolves an alias. The JSON keys that follow a dot keep
// their underscores.
func canonicalName(name string, known []string) string {
	flag, _, _ := strings.Cut(name, ".")
	keys := name[len(flag):]
	flag = strings.ReplaceAll(flag, "_", "-")
	i := slices.IndexFunc(known, func(full string) bool { return strings.HasPrefix(full, flag) })
	if i >= 0 && !slices.Contains(known, flag) {
		flag = known[i]
	}
	return cmp.Or(aliases[flag], flag) + keys
}

func (o options) has(name string) bool {
	_, found := o[name]
	return found
}

func (o options) isOn(name string) bool {
	// The engines read YAML 1.1, in which "no" and "off" are false too.
	return o.has(name) && !slices.Contains([]string{"false", "no", "off", "null"}, strings.ToLower(o[name]))
}

// count returns the value of a flag that counts something, such as ranks. It is 1 unless a larger number is given.
func (o options) count(name string) int64 {
	n, _ := strconv.ParseInt(o[name], 10, 32) // the engine reports a malformed value
	return max(n, 1)
}

// unlessGiven returns the flag with its value, or nothing if the user has given that flag.
func (o options) unlessGiven(name string, value ...string) []string {
	if o.has(name) {
		return nil
	}
	return append([]string{"--" + name}, value...)
}

// toJSON encodes a value that came from JSON or YAML. The result is empty for what JSON cannot express.
func toJSON(value any) string {
	text, _ := json.Marshal(value)
	return string(text)
}

var plainWord = regexp.MustCompile(`^[\w@%+=:,./-]+$`)

// shellJoin quotes words so that they can be pasted into a shell.
func shellJoin(words ...string) string {
	quoted := slices.Clone(words)
	for i, word := range words {
		if !plainWord.MatchString(word) {
			quoted[i] = "'" + strings.ReplaceAll(word, "'", `'\''`) + "'"
		}
	}
	return strings.Join(quoted, " ")
}
