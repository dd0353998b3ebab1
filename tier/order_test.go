package tier_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/cockroachdb/datadriven"
)

// TestOrder runs the scripts that specify the eviction order. testdata/README.md explains their commands.
func TestOrder(t *testing.T) {
	t.Parallel()
	datadriven.Walk(t, "testdata/order", func(t *testing.T, path string) {
		var rules []orderRule
		datadriven.RunTest(t, path, func(t *testing.T, d *datadriven.TestData) string {
			switch d.Cmd {
			case "node":
				return runOrderScript(t, d, d.Input)
			case "rules":
				rules = parseOrderRules(d.Input)
				return ""
			case "each":
				return runEachRule(t, d, rules, d.Input, "")
			case "pairs":
				var out strings.Builder
				for _, first := range rules {
					script := first.expand(d.Input, "FIRST")
					fmt.Fprintf(&out, "%s, then:\n%s", first.name, runEachRule(t, d, rules, script, "  "))
				}
				return out.String()
			}
			return "unknown directive"
		})
	})
}

// runOrderScript runs commands on a new node that d describes, and returns what they print.
func runOrderScript(t *testing.T, d *datadriven.TestData, script string) (output string) {
	synctest.Test(t, func(t *testing.T) {
		node := openScriptedNode(t, d)
		for line := range strings.FieldsFuncSeq(script, func(r rune) bool { return r == '\n' || r == ';' }) {
			node.run(strings.TrimSpace(line))
		}
		output = node.out.String()
	})
	return output
}

// orderRule is a named sequence of commands, in which $ stands for a chain.
type orderRule struct {
	name     string
	creates  bool // it stores the chain in a special way, so it cannot apply to one that exists
	commands string
}

func parseOrderRules(input string) (rules []orderRule) {
	for line := range strings.Lines(input) {
		name, commands, _ := strings.Cut(strings.TrimSpace(line), ":")
		name, creates := strings.CutPrefix(name, "new ")
		rules = append(rules, orderRule{name, creates, commands})
	}
	return rules
}

// expand replaces the lines "PLACEHOLDER CHAIN" and "PLACEHOLDER new CHAIN" of a script with the rule's commands. It
// returns "" if the rule cannot apply.
func (r orderRule) expand(script, placeholder string) string {
	lines := strings.Split(script, "\n")
	for i, line := range lines {
		argument, found := strings.CutPrefix(line, placeholder+" ")
		if !found {
			continue
		}

		chain, isNew := strings.CutPrefix(argument, "new ")
		commands := r.commands
		if r.creates && !isNew {
			return ""
		}
		if isNew && !r.creates {
			commands = "put $[0:1]; uploaded $;" + commands
		}
		lines[i] = strings.ReplaceAll(commands, "$", chain)
	}
	return strings.Join(lines, "\n")
}

// runEachRule runs a script with each rule in place of RULE, and lists the rules by the output that they give.
func runEachRule(t *testing.T, d *datadriven.TestData, rules []orderRule, script, indent string) string {
	var outputs []string
	names := map[string][]string{}
	for _, rule := range rules {
		expanded := rule.expand(script, "RULE")
		if expanded == "" {
			continue
		}

		output := strings.ReplaceAll(strings.TrimSpace(runOrderScript(t, d, expanded)), "\n", ", ")
		if !slices.Contains(outputs, output) {
			outputs = append(outputs, output)
		}
		names[output] = append(names[output], rule.name)
	}

	var out strings.Builder
	for _, output := range outputs {
		fmt.Fprintf(&out, "%s%s => %s\n", indent, strings.Join(names[output], " "), output)
	}
	return out.String()
}
