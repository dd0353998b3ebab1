// Package prompts connects the steps in which an engine writes a prompt.
package prompts

import "github.com/kvtier/kvtier/paging"

// Table remembers which prompt each recently missed block belongs to.
//
// The eviction policy needs to see a prompt as a whole: it classifies new blocks by the prompt's
// length. An engine, however, writes a prompt over many steps,
// and each write only shows its own blocks. The preceding lookup or fetch names all the blocks, so
// the table records them then, and each write looks up its prompt.
//
// The tables are direct-mapped caches, so an entry may be lost at any time. A block's key is any
// well-mixed hash of it, and Ref is the caller's reference to a block. It is not safe for concurrent use.
type Table[Ref any] struct {
	blocks  []promptEntry   // indexed by the low bits of the block's key
	prompts []Prompt[Ref]   // indexed by the low bits of Prompt.Number
	last    uint32          // number of the newest prompt
	steps   [1024]writeStep // indexed by the low bits of their end position
}

// promptEntry maps one block to the number of its prompt.
type promptEntry struct {
	tag    uint32 // the high bits of the block's key
	prompt uint32
}

// Prompt is a chain that an engine is expected to write.
type Prompt[Ref any] struct {
	Number  uint32
	Length  int32            // in blocks
	Branch  int32            // length of a shared prefix that lacked its window pages or states; else 0
	Started uint32           // Unix seconds
	Parent  Ref              // the last block that was already stored
	Written paging.BlockHash // the last block reserved so far
}

// The capacity of a Table, in blocks and in prompts.
const (
	PromptEntries = 1 << 17 // size of Table.blocks
	maxPrompts    = 1 << 12 // size of Table.prompts
)

// Probes is how many blocks of a write to look up, in case some entries are lost.
const Probes = 16

// Add starts a prompt and returns its number.
func (t *Table[Ref]) Add(p Prompt[Ref]) uint32 {
	if t.blocks == nil {
		t.blocks = make([]promptEntry, PromptEntries)
		t.prompts = make([]Prompt[Ref], maxPrompts)
	}

	t.last++
	p.Number = t.last
	t.prompts[t.last%maxPrompts] = p
	return t.last
}

// Assign records that a block belongs to a prompt.
func (t *Table[Ref]) Assign(key uint64, number uint32) {
	t.blocks[key%PromptEntries] = promptEntry{tag: uint32(key >> 32), prompt: number}
}

// Find returns a block's prompt, or nil. The result is only valid until the next Add.
func (t *Table[Ref]) Find(key uint64) *Prompt[Ref] {
	if t.blocks == nil {
		return nil
	}

	e := t.blocks[key%PromptEntries]
	if p := &t.prompts[e.prompt%maxPrompts]; e.tag == uint32(key>>32) && p.Number == e.prompt {
		return p
	}
	return nil
}

// writeStep records a recent write, so that the chain's next write can inherit its start time.
type writeStep struct {
	ns          uint32 // number of the namespace
	end         int    // chain position after its last block
	started, at uint32 // Unix seconds: start of the chain, and this write
}

// maxStepGapSeconds is the longest pause between two steps of one chain.
const maxStepGapSeconds = 10

// ChainStart returns the start time of the chain whose positions [first, end) are being written. p
// is its prompt. If p is nil, the write is assumed to continue the latest one that ended at first.
//
// New blocks count as last used at that time. Otherwise a chain's tail would look more recent than
// its head, and a restart or a smaller disk would keep the tail, which is useless without the head.
func (t *Table[Ref]) ChainStart(ns uint32, first, end int, p *Prompt[Ref], now uint32) uint32 {
	started := now
	previous := t.steps[first%len(t.steps)]
	continuesPrevious := previous.ns == ns && previous.end == first && now-previous.at <= maxStepGapSeconds
	if continuesPrevious {
		started = previous.started
	}
	if p != nil && now-p.Started <= maxStepGapSeconds {
		started = p.Started
	}
	t.steps[end%len(t.steps)] = writeStep{ns: ns, end: end, started: started, at: now}
	return started
}
