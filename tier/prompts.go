package tier

import (
	"math/bits"

	"github.com/kvtier/kvtier/paging"
)

// promptTable remembers which prompt each recently missed block belongs to.
//
// The eviction policy needs to see a prompt as a whole: it classifies new blocks by the prompt's
// length. An engine, however, writes a prompt over many steps,
// and each write only shows its own blocks. The preceding lookup or fetch names all the blocks, so
// the table records them then, and each write looks up its prompt.
//
// The tables are direct-mapped caches, so an entry may be lost at any time. Guarded by the
// indexLock.
type promptTable struct {
	blocks  []promptEntry   // indexed by the low bits of the block's promptKey
	prompts []prompt        // indexed by the low bits of prompt.number
	last    uint32          // number of the newest prompt
	steps   [1024]writeStep // indexed by the low bits of their end position
}

// promptEntry maps one block to the number of its prompt.
type promptEntry struct {
	tag    uint32 // the high bits of the block's promptKey
	prompt uint32
}

// prompt is a chain that an engine is expected to write.
type prompt struct {
	number  uint32
	length  int32            // in blocks
	started uint32           // Unix seconds
	parent  blockRef         // the last block that was already stored
	written paging.BlockHash // the last block reserved so far
}

const (
	promptEntries = 1 << 17 // size of promptTable.blocks
	maxPrompts    = 1 << 12 // size of promptTable.prompts
	promptProbes  = 16      // blocks of a write to look up, in case some entries are lost
)

// add starts a prompt and returns its number.
func (t *promptTable) add(p prompt) uint32 {
	if t.blocks == nil {
		t.blocks = make([]promptEntry, promptEntries)
		t.prompts = make([]prompt, maxPrompts)
	}

	t.last++
	p.number = t.last
	t.prompts[t.last%maxPrompts] = p
	return t.last
}

// promptKey hashes a block for promptTable.blocks. A collision only loses an entry, so it needs no secret
// seed, and the same requests always cause the same evictions.
func promptKey(n *namespace, hash *paging.BlockHash) uint64 {
	return bits.RotateLeft64((fingerprint(hash)+uint64(n.num))*goldenRatio, 29)
}

// assign records that a block belongs to a prompt.
func (t *promptTable) assign(n *namespace, hash *paging.BlockHash, number uint32) {
	key := promptKey(n, hash)
	t.blocks[key%promptEntries] = promptEntry{tag: uint32(key >> 32), prompt: number}
}

// find returns a block's prompt, or nil. The result is only valid until the lock is released.
func (t *promptTable) find(n *namespace, hash *paging.BlockHash) *prompt {
	if t.blocks == nil {
		return nil
	}

	key := promptKey(n, hash)
	e := t.blocks[key%promptEntries]
	if p := &t.prompts[e.prompt%maxPrompts]; e.tag == uint32(key>>32) && p.number == e.prompt {
		return p
	}
	return nil
}

// writeStep records a recent write, so that the chain's next write can inherit its start time.
type writeStep struct {
	ns          *namespace
	end         int    // chain position after its last block
	started, at uint32 // Unix seconds: start of the chain, and this write
}

// maxStepGapSeconds is the longest pause between two steps of one chain.
const maxStepGapSeconds = 10

// chainStart returns the start time of the chain whose positions [first, end) are being written. p
// is its prompt. If p is nil, the write is assumed to continue the latest one that ended at first.
//
// New blocks count as last used at that time. Otherwise a chain's tail would look more recent than
// its head, and a restart or a smaller disk would keep the tail, which is useless without the head.
func (t *promptTable) chainStart(n *namespace, first, end int, p *prompt, now uint32) uint32 {
	started := now
	previous := t.steps[first%len(t.steps)]
	continuesPrevious := previous.ns == n && previous.end == first && now-previous.at <= maxStepGapSeconds
	if continuesPrevious {
		started = previous.started
	}
	if p != nil && now-p.started <= maxStepGapSeconds {
		started = p.started
	}
	t.steps[end%len(t.steps)] = writeStep{ns: n, end: end, started: started, at: now}
	return started
}
