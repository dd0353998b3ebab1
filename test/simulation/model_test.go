//go:build simulation

package simulation

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/tiertest"
)

const (
	mainTenant    = "main"
	agedTenant    = "aged"
	ramOnlyTenant = "ramonly"
	maxAge        = 20 * time.Second // of agedTenant

	// turnBlocks is the step by which prompts grow. Every layout can resume at its multiples.
	turnBlocks = 4
)

// model holds what engines have stored, and what the cluster has promised.
type model struct {
	namespaces []*namespace
	prompts    []*prompt
	sessions   []*session
	purges     []*purge
}

// namespace is one model of one tenant.
type namespace struct {
	*paging.Namespace
	id      paging.NamespaceID
	windows *tiertest.WindowModel // nil for a dense layout
	prompts int
}

func newModel() (m model) {
	add := func(tenant, name string, ns *paging.Namespace, windows *tiertest.WindowModel) {
		ns.Tenant, ns.Layout.Model = tenant, name
		m.namespaces = append(m.namespaces, &namespace{Namespace: ns, id: ns.ID(), windows: windows})
	}
	for _, tenant := range []string{mainTenant, agedTenant, ramOnlyTenant} {
		add(tenant, "dense", tiertest.Namespace(1), nil)
	}
	for _, tenant := range []string{mainTenant, pick(agedTenant, ramOnlyTenant)} {
		windows := pick(tiertest.WindowModels...)
		add(tenant, windows.Name, windows.Namespace(), &windows)
	}
	return m
}

// writes returns the calls with which an engine stores the blocks from first up to the end of a request.
func (ns *namespace) writes(first, end int) []tiertest.Write {
	if ns.windows == nil {
		return []tiertest.Write{{First: first, End: end, Parts: ns.Layout.AllParts()}}
	}
	return slices.Collect(ns.windows.Writes(first, end, end))
}

// page returns the bytes of a page. They start with the time of their write, so that a check can tell a purged page
// from the same page written again.
func (ns *namespace) page(hash paging.BlockHash, part int, written time.Time) []byte {
	stamp := binary.LittleEndian.AppendUint64(nil, uint64(written.UnixNano()))
	pattern := sha256.Sum256(slices.Concat(ns.id[:], hash[:], stamp, []byte{byte(part)}))
	page := bytes.Repeat(pattern[:], int(ns.Layout.Parts[part].PageBytes)/len(pattern))
	copy(page, stamp)
	return page
}

func writeTime(page []byte) time.Time { return time.Unix(0, int64(binary.LittleEndian.Uint64(page))) }

// prompt is a conversation, of which each request uses a prefix.
type prompt struct {
	ns      *namespace
	number  int
	blocks  int // the length of its latest request
	created time.Time

	isDisposable bool      // engines may drop its blocks, so nothing is promised about them
	users        int       // the calls that are using it now
	lastUse      time.Time // when the latest one ended
}

func (ns *namespace) newPrompt(blocks int) *prompt {
	ns.prompts++
	return &prompt{ns: ns, number: ns.prompts, blocks: blocks, created: time.Now(), lastUse: time.Now()}
}

func (q *prompt) String() string {
	return fmt.Sprintf("%s/%s/%d", q.ns.Tenant, q.ns.Layout.Model, q.number)
}

// hashes returns those of the first blocks. They repeat in every namespace, so that a leak would be a wrong page.
func (q *prompt) hashes(blocks int) []paging.BlockHash {
	hashes := make([]paging.BlockHash, blocks)
	for i := range hashes {
		hashes[i] = sha256.Sum256(fmt.Append(nil, q.number, i))
	}
	return hashes
}

// use records a call that may restart the maximum age of the prompt's blocks.
func (q *prompt) use() (end func()) {
	q.users++
	return func() {
		q.users--
		q.lastUse = time.Now()
	}
}

// knownPrompt returns one that an engine has seen, and prefers recent ones.
func (m *model) knownPrompt() *prompt {
	if len(m.prompts) == 0 {
		return m.nextPrompt()
	}
	back := rand.N(min(len(m.prompts), pick(10, 200)))
	return m.prompts[len(m.prompts)-1-back]
}

// nextPrompt returns a new prompt, a repeated one, or the next turn of one.
func (m *model) nextPrompt() *prompt {
	if len(m.prompts) > 0 && oneIn(2) {
		q := m.knownPrompt()
		q.blocks = min(q.blocks+pick(0, turnBlocks), 8*turnBlocks)
		return q
	}
	q := pick(m.namespaces...).newPrompt(turnBlocks * (1 + rand.N(4)))
	q.isDisposable = oneIn(5)
	m.prompts = append(m.prompts, q)
	return q
}

// session is the engine's record of a session. It never gives the cluster its own copy of the hashes.
type session struct {
	prompt  *prompt // its length is what the cluster has acknowledged
	name    string
	follows bool // its requests reach any node, and ask the session to follow them
	isBusy  bool // an engine is appending

	// As of the last acknowledged append.
	appended time.Time
	epoch    uint64
	owner    *machine

	// owners has each machine that has considered itself the owner since then.
	owners map[*machine]bool
	// copies is from the latest record that has all acknowledged hashes; nil until a replica shows one.
	copies *hashCopies
	// unreplacedBackup has been drained and stopped since then, while no node in service could take over its copy.
	unreplacedBackup *machine
}

// hashCopies is what one version of a session's record says about its hashes.
type hashCopies struct {
	epoch, sequence uint64
	owner, backup   *machine // backup is nil if there is none, which the cluster reports to its operator
}

func (c hashCopies) String() string { return fmt.Sprint("owner ", c.owner, " and backup ", c.backup) }

func newSession(ns *namespace) *session {
	q := ns.newPrompt(0)
	return &session{
		prompt: q, name: fmt.Sprintf("s%x-%d", ns.id[:2], q.number), owners: map[*machine]bool{},
	}
}

// purge is an operator's request to delete a tenant's pages.
type purge struct {
	tenant     string
	began      time.Time
	generation uint64    // 0 until the cluster has acknowledged it
	done       time.Time // when the operator was told that every node is done; zero until then
}

// mayBePurged reports whether a purge may have deleted what was written to ns at or after the given time. A node also
// deletes what was written between a purge and its learning of it.
func (m *model) mayBePurged(ns *namespace, written time.Time) bool {
	return slices.ContainsFunc(m.purges, func(p *purge) bool {
		return p.tenant == ns.Tenant && (p.done.IsZero() || p.done.After(written))
	})
}
