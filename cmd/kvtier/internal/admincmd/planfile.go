package admincmd

import (
	"bytes"
	"errors"
	"fmt"
	"regexp"
	"time"

	"go.yaml.in/yaml/v3"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/sessions/placement"
)

// planVersion is the version of the plan file format.
const planVersion = 1

// maxPlanBytes limits the size of a plan file.
const maxPlanBytes = 256 << 20

// planFile is the YAML form of a plan, the list of steps that move data between nodes. "rebalance
// plan" writes it and "rebalance apply" reads it. In between, operators may remove or reorder steps.
type planFile struct {
	Version          int             `yaml:"version"`
	Bytes            int64           `yaml:"bytes"` // total to transfer; recomputed when the file is read
	ExpectedDuration string          `yaml:"expected,omitempty"`
	Truncated        bool            `yaml:"truncated,omitempty"` // a limit was reached, so another plan is needed
	Migrations       []planMigration `yaml:"migrations"`
	Unplaced         []planUnplaced  `yaml:"unplaced,omitempty"`
}

// planMigration is the migration of one session.
type planMigration struct {
	Session string `yaml:"session"`
	From    string `yaml:"from"`
	To      string `yaml:"to"`
	Epoch   uint64 `yaml:"epoch"` // the session's ownership counter when the plan was made
	Bytes   int64  `yaml:"bytes"`
	Reason  string `yaml:"reason,omitempty"`
}

// planUnplaced is data for which no target node was found. It is informational.
type planUnplaced struct {
	Session string `yaml:"session,omitempty"`
	Node    string `yaml:"node"`
	Bytes   int64  `yaml:"bytes"`
	Reason  string `yaml:"reason,omitempty"`
}

const planHeader = `# kvtier rebalance plan. You may remove or reorder steps. Nodes are given by name or ID.
# Run it with: kvtier rebalance apply FILE
`

// encodePlan returns a plan as YAML, using node names where they are unambiguous.
func encodePlan(p *placement.Plan, nodes nodeList) ([]byte, error) {
	f := planFile{Version: planVersion, Bytes: p.Bytes, Truncated: p.Truncated, Migrations: []planMigration{}}
	if p.ExpectedDuration > 0 {
		f.ExpectedDuration = p.ExpectedDuration.String()
	}

	for _, m := range p.Migrations {
		f.Migrations = append(f.Migrations, planMigration{
			Session: string(m.Session),
			From:    nodes.label(m.From),
			To:      nodes.label(m.To),
			Epoch:   uint64(m.Epoch),
			Bytes:   m.Bytes,
			Reason:  m.Reason,
		})
	}

	for _, u := range p.Unplaced {
		f.Unplaced = append(f.Unplaced, planUnplaced{string(u.Session), nodes.label(u.Node), u.Bytes, u.Reason})
	}
	b, err := yaml.Marshal(f)
	return append([]byte(planHeader), b...), err
}

var (
	// versionLine matches a line that every plan file has.
	versionLine = regexp.MustCompile(`(?m)^version:`)
	// yamlErrorNoise matches the Go-specific parts of YAML errors, which would only confuse an operator.
	yamlErrorNoise = regexp.MustCompile(`(unmarshal errors:\n *| (into|in type) admincmd\.\w+)`)
)

// decodePlan parses a possibly edited plan file and recomputes its total bytes. It reports several
// problems together, as paging.ErrInvalid.
func decodePlan(data []byte, nodes nodeList) (*placement.Plan, error) {
	var file planFile
	if len(data) > maxPlanBytes {
		return nil, fmt.Errorf("plan file has %d bytes; the limit is %d: %w",
			len(data), maxPlanBytes, paging.ErrInvalid)
	}

	// Recognize an unrelated file early, because its YAML errors would not be helpful.
	if !versionLine.Match(data) {
		return nil, fmt.Errorf("not a plan file; create one with kvtier rebalance plan -f FILE: %w", paging.ErrInvalid)
	}

	// Reject unknown keys, so that a misspelled one is not silently ignored.
	dec := yaml.NewDecoder(bytes.NewReader(data))
	dec.KnownFields(true)
	if err := dec.Decode(&file); err != nil {
		return nil, fmt.Errorf("malformed plan file (create one with kvtier rebalance plan -f FILE): %s: %w",
			yamlErrorNoise.ReplaceAllString(err.Error(), ""), paging.ErrInvalid)
	}

	if file.Version != planVersion {
		return nil, fmt.Errorf("plan of version %d, want %d: %w", file.Version, planVersion, paging.ErrInvalid)
	}

	// Convert the steps, and collect every problem instead of stopping at the first.
	validator := planValidator{nodes: nodes}
	plan := &placement.Plan{Truncated: file.Truncated}
	if file.ExpectedDuration != "" {
		var err error
		plan.ExpectedDuration, err = time.ParseDuration(file.ExpectedDuration)
		validator.require(err == nil, "expected: %q is not a duration", file.ExpectedDuration)
	}

	// The operator may have removed steps, so the total is summed from the remaining ones instead
	// of being read from the file.
	seen := map[string]bool{}
	for i, m := range file.Migrations {
		field := fmt.Sprintf("moves[%d]", i)
		step := placement.Migration{
			Session: ids.SessionID(m.Session),
			From:    validator.resolveNode(field, m.From),
			To:      validator.resolveNode(field, m.To),
			Epoch:   ids.Epoch(m.Epoch),
			Bytes:   m.Bytes,
			Reason:  m.Reason,
		}

		validator.require(m.Session != "" && m.Epoch > 0, "%s needs a session and its epoch", field)
		validator.require(m.Bytes >= 0, "%s has the negative size %d", field, m.Bytes)
		validator.require(step.From != step.To, "%s is from a node to itself", field)
		validator.require(!seen[m.Session] || m.Session == "", "%s moves session %q a second time", field, m.Session)
		seen[m.Session] = true
		plan.Bytes += step.Bytes
		plan.Migrations = append(plan.Migrations, step)
	}

	for _, u := range file.Unplaced {
		node, _ := nodes.find(u.Node) // informational; the node may have left
		plan.Unplaced = append(plan.Unplaced, placement.UnplacedData{
			Session: ids.SessionID(u.Session),
			Node:    node,
			Bytes:   u.Bytes,
			Reason:  u.Reason,
		})
	}

	if len(validator.problems) > 0 {
		return nil, errors.Join(validator.problems...)
	}
	return plan, nil
}

// maxPlanProblems limits the errors reported for one file.
const maxPlanProblems = 20

// planValidator collects the problems found in a plan file.
type planValidator struct {
	nodes    nodeList
	problems []error
}

// require records a problem unless ok is true.
func (v *planValidator) require(ok bool, format string, args ...any) {
	if !ok && len(v.problems) < maxPlanProblems {
		v.problems = append(v.problems, fmt.Errorf("plan: %s: %w", fmt.Sprintf(format, args...), paging.ErrInvalid))
	}
}

// resolveNode resolves a node's name or ID, and records a problem if that fails.
func (v *planValidator) resolveNode(field, text string) ids.NodeID {
	id, err := v.nodes.find(text)
	if err != nil && len(v.problems) < maxPlanProblems {
		v.problems = append(v.problems, fmt.Errorf("plan: %s: %w", field, err))
	}
	return id
}
