package admincmd

import (
	"bytes"
	"errors"
	"fmt"
	"regexp"
	"time"

	"go.yaml.in/yaml/v3"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/placement"
)

// planVersion is the version of the plan file format.
const planVersion = 1

// maxPlanBytes limits the size of a plan file.
const maxPlanBytes = 256 << 20

// planFile is the editable YAML form of a plan. Operators may remove or reorder steps.
type planFile struct {
	Version  int            `yaml:"version"`
	Bytes    int64          `yaml:"bytes"`
	Expected string         `yaml:"expected,omitempty"`
	More     bool           `yaml:"more,omitempty"`
	Moves    []planMove     `yaml:"moves"`
	Copies   []planCopy     `yaml:"copies,omitempty"`
	Drops    []planDrop     `yaml:"drops,omitempty"`
	Unplaced []planUnplaced `yaml:"unplaced,omitempty"`
}

type planTiers struct {
	HBM  int64 `yaml:"hbm,omitempty"`
	RAM  int64 `yaml:"ram,omitempty"`
	NVMe int64 `yaml:"nvme,omitempty"`
}

type planMove struct {
	Session     string    `yaml:"session"`
	From        string    `yaml:"from"`
	To          string    `yaml:"to"`
	Epoch       uint64    `yaml:"epoch"`
	TargetTiers planTiers `yaml:"target_tiers,flow"`
	Reason      string    `yaml:"reason,omitempty"`
}

type planCopy struct {
	From        string    `yaml:"from"`
	To          string    `yaml:"to"`
	Hot         bool      `yaml:"hot"`
	TargetTiers planTiers `yaml:"target_tiers,flow"`
	Reason      string    `yaml:"reason,omitempty"`
}

type planDrop struct {
	Node   string `yaml:"node"`
	Bytes  int64  `yaml:"bytes"`
	Reason string `yaml:"reason,omitempty"`
}

type planUnplaced struct {
	Session string `yaml:"session,omitempty"`
	Node    string `yaml:"node"`
	Bytes   int64  `yaml:"bytes"`
	Reason  string `yaml:"reason,omitempty"`
}

func tiersOf(b placement.TierBytes) planTiers {
	return planTiers{b[placement.HBM], b[placement.RAM], b[placement.NVMe]}
}

func (t planTiers) bytes() placement.TierBytes { return placement.TierBytes{t.HBM, t.RAM, t.NVMe} }

const planHeader = `# kvtier rebalance plan. You may remove or reorder steps. Nodes are given by name or ID.
# Run it with: kvtier rebalance apply FILE
`

// encodePlan returns a plan as YAML, using node names where they are unambiguous.
func encodePlan(p *placement.Plan, nodes nodeList) ([]byte, error) {
	f := planFile{Version: planVersion, Bytes: p.Bytes, More: p.More, Moves: []planMove{}}
	if p.Expected > 0 {
		f.Expected = p.Expected.String()
	}

	for _, m := range p.Moves {
		f.Moves = append(
			f.Moves,
			planMove{
				string(m.Session),
				nodes.label(m.From),
				nodes.label(m.To),
				uint64(m.Epoch),
				tiersOf(m.Tiers),
				m.Reason,
			},
		)
	}

	for _, c := range p.Copies {
		f.Copies = append(f.Copies, planCopy{nodes.label(c.From), nodes.label(c.To), c.Hot, tiersOf(c.Tiers), c.Reason})
	}

	for _, d := range p.Drops {
		f.Drops = append(f.Drops, planDrop{nodes.label(d.Node), d.Bytes, d.Reason})
	}

	for _, u := range p.Unplaced {
		f.Unplaced = append(f.Unplaced, planUnplaced{string(u.Session), nodes.label(u.Node), u.Bytes, u.Reason})
	}
	b, err := yaml.Marshal(f)
	return append([]byte(planHeader), b...), err
}

var (
	versionLine = regexp.MustCompile(
		`(?m)^version:`,
	) // present in every plan file
	goType = regexp.MustCompile(`(unmarshal errors:\n *| (into|in type) admincmd\.\w+)`) // noise in YAML errors
)

// decodePlan parses a possibly edited plan file and recomputes its totals. It reports all problems
// together, as paging.ErrInvalid.
func decodePlan(data []byte, nodes nodeList) (*placement.Plan, error) {
	var f planFile
	if len(data) > maxPlanBytes {
		return nil, fmt.Errorf("plan file has %d bytes; the limit is %d: %w",
			len(data), maxPlanBytes, paging.ErrInvalid)
	}

	if !versionLine.Match(data) {
		return nil, fmt.Errorf("not a plan file; create one with kvtier rebalance plan -f FILE: %w", paging.ErrInvalid)
	}

	dec := yaml.NewDecoder(bytes.NewReader(data))
	dec.KnownFields(true)
	if err := dec.Decode(&f); err != nil {
		return nil, fmt.Errorf("malformed plan file (create one with kvtier rebalance plan -f FILE): %s: %w",
			goType.ReplaceAllString(err.Error(), ""), paging.ErrInvalid)
	}

	if f.Version != planVersion {
		return nil, fmt.Errorf("plan of version %d, want %d: %w", f.Version, planVersion, paging.ErrInvalid)
	}

	r := planReader{nodes: nodes}
	p := &placement.Plan{More: f.More}
	if f.Expected != "" {
		var err error
		p.Expected, err = time.ParseDuration(f.Expected)
		r.check(err == nil, "expected: %q is not a duration", f.Expected)
	}

	seen := map[string]bool{}
	for i, m := range f.Moves {
		field := fmt.Sprintf("moves[%d]", i)
		x := placement.Move{
			Session: placement.SessionID(m.Session),
			From:    r.node(field, m.From),
			To:      r.node(field, m.To),
			Epoch:   placement.Epoch(m.Epoch),
			Tiers:   r.targetTiers(field, m.TargetTiers),
			Reason:  m.Reason,
		}

		r.check(m.Session != "" && m.Epoch > 0, "%s needs a session and its epoch", field)
		r.check(x.From != x.To, "%s is from a node to itself", field)
		r.check(!seen[m.Session] || m.Session == "", "%s moves session %q a second time", field, m.Session)
		seen[m.Session] = true
		x.Bytes = x.Tiers.Sum()
		p.Bytes += x.Bytes
		p.Moves = append(p.Moves, x)
	}

	for i, c := range f.Copies {
		field := fmt.Sprintf("copies[%d]", i)
		x := placement.BlockCopy{
			From:   r.node(field, c.From),
			To:     r.node(field, c.To),
			Hot:    c.Hot,
			Tiers:  r.targetTiers(field, c.TargetTiers),
			Reason: c.Reason,
		}

		r.check(x.From != x.To, "%s is from a node to itself", field)
		x.Bytes = x.Tiers.Sum()
		p.Bytes += x.Bytes
		p.Copies = append(p.Copies, x)
	}

	for i, d := range f.Drops {
		field := fmt.Sprintf("drops[%d]", i)
		r.check(d.Bytes >= 0, "%s has negative size %d", field, d.Bytes)
		p.Drops = append(p.Drops, placement.BlockDrop{Node: r.node(field, d.Node), Bytes: d.Bytes, Reason: d.Reason})
	}

	for _, u := range f.Unplaced {
		node, _ := nodes.find(u.Node) // informational; the node may have left
		p.Unplaced = append(p.Unplaced,
			placement.Unplaced{Session: placement.SessionID(u.Session), Node: node, Bytes: u.Bytes, Reason: u.Reason})
	}

	if len(r.problems) > 0 {
		return nil, errors.Join(r.problems...)
	}
	return p, nil
}

// maxPlanProblems limits the errors reported for one file.
const maxPlanProblems = 20

type planReader struct {
	nodes    nodeList
	problems []error
}

func (r *planReader) check(ok bool, format string, args ...any) {
	if !ok && len(r.problems) < maxPlanProblems {
		r.problems = append(r.problems, fmt.Errorf("plan: %s: %w", fmt.Sprintf(format, args...), paging.ErrInvalid))
	}
}

func (r *planReader) node(field, text string) placement.NodeID {
	id, err := r.nodes.find(text)
	if err != nil && len(r.problems) < maxPlanProblems {
		r.problems = append(r.problems, fmt.Errorf("plan: %s: %w", field, err))
	}
	return id
}

func (r *planReader) targetTiers(field string, t planTiers) placement.TierBytes {
	r.check(t.HBM >= 0 && t.RAM >= 0 && t.NVMe >= 0, "%s has negative sizes %v", field, t)
	return t.bytes()
}
