package tier

// promptTable remembers which prompt each recently missed block belongs to.
//
// The eviction policy needs to see a prompt as a whole: it classifies new blocks by the prompt's
// length, and evicts its tail before its head. An engine, however, writes a prompt over many steps,
// and each write only shows its own blocks. The lookup or fetch that came before supplies the link.
//
// Both tables are direct-mapped caches, so an entry may be lost at any time. Guarded by the
// indexLock.
type promptTable struct {
	blocks  []promptEntry // indexed by the low bits of index.hash
	prompts []prompt      // indexed by the low bits of their number
	last    uint32
}

type promptEntry struct {
	tag    uint32 // the high bits of index.hash
	prompt uint32
}

// prompt is a chain that an engine is expected to write.
type prompt struct {
	number  uint32
	length  int32    // in blocks
	written blockRef // the last block committed so far
}

const (
	promptEntries = 1 << 17
	maxPrompts    = 1 << 12
)

// add starts a prompt of the given length and returns its number.
func (t *promptTable) add(length int) uint32 {
	if t.blocks == nil {
		t.blocks = make([]promptEntry, promptEntries)
		t.prompts = make([]prompt, maxPrompts)
	}

	t.last++
	t.prompts[t.last%maxPrompts] = prompt{number: t.last, length: int32(length)}
	return t.last
}

// assign records that the block with the given index.hash belongs to a prompt.
func (t *promptTable) assign(key uint64, number uint32) {
	t.blocks[key%promptEntries] = promptEntry{tag: uint32(key >> 32), prompt: number}
}

// find returns a block's prompt, or nil. The result is only valid until the lock is released.
func (t *promptTable) find(key uint64) *prompt {
	if t.blocks == nil {
		return nil
	}

	e := t.blocks[key%promptEntries]
	if p := &t.prompts[e.prompt%maxPrompts]; e.tag == uint32(key>>32) && p.number == e.prompt {
		return p
	}
	return nil
}
