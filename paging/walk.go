package paging

import (
	"encoding/binary"
	"fmt"
	"strconv"
)

// Encoded sizes of list elements.
const (
	minPartBytes = 24 // a Part with an empty name and no ranks
	rankBytes    = 4
)

// A walker visits the fields of a layout or namespace in canonical order. Encoding, decoding and
// comparing are all walkers, so a new field only needs to be added to walk. Only the decoder
// modifies fields.
type walker interface {
	u32(name string, p *uint32)
	u64(name string, p *uint64)
	str(name string, p *string)
	bin(name string, p *[]byte)
	// list visits a list's length n and returns the length to use. minBytes is the smallest encoded
	// size of an element.
	list(name string, n, minBytes int) int
}

// walk visits the layout's fields. Their order is part of every namespace id and must not change.
func (l *Layout) walk(w walker) {
	w.str("model", &l.Model)
	w.str("revision", &l.Revision)
	w.str("dtype", &l.DType)
	w.str("kv_dtype", &l.KVDType)
	w.str("attention", &l.Attention)
	w.u32("layers", &l.Layers)
	w.u32("kv_heads", &l.KVHeads)
	w.u32("head_dim", &l.HeadDim)
	w.str("engine_layout", &l.EngineLayout)
	w.u32("engine_epoch", &l.EngineEpoch)
	w.u32("tensor_parallel", &l.TP)
	w.u32("pipeline_parallel", &l.PP)
	w.u32("context_parallel", &l.CP)
	w.str("isa", &l.ISA)
	w.str("hash_algorithm", &l.HashAlgorithm)
	w.str("hash_seed", &l.HashSeed)
	w.u32("block_tokens", &l.BlockTokens)
	if n := w.list("parts", len(l.Parts), minPartBytes); n != len(l.Parts) {
		l.Parts = make([]Part, n) // decoding only
	}

	for i := range l.Parts {
		l.Parts[i].walk(w, "parts["+strconv.Itoa(i)+"].")
	}
	w.u32("hash_lookahead", &l.HashLookahead)
	w.str("reshard_format", &l.ReshardFormat)
	w.str("reshard_obstacle", &l.ReshardObstacle)
}

func (p *Part) walk(w walker, prefix string) {
	w.str(prefix+"name", &p.Name)
	w.u64(prefix+"page_bytes", &p.PageBytes)
	w.u32(prefix+"blocks_per_page", &p.BlocksPerPage)
	w.u32(prefix+"last_blocks", &p.LastBlocks)
	if n := w.list(prefix+"ranks", len(p.Ranks), rankBytes); n != len(p.Ranks) {
		p.Ranks = make([]uint32, n)
	}
	for i := range p.Ranks {
		w.u32(prefix+"ranks", &p.Ranks[i])
	}
}

func (n *Namespace) walk(w walker) {
	n.Layout.walk(w)
	w.str("tenant", &n.Tenant)
	w.bin("salt", &n.Salt)
}

// encoder appends little-endian numbers and length-prefixed strings and lists.
type encoder struct{ b []byte }

func (e *encoder) u32(_ string, p *uint32) { e.b = binary.LittleEndian.AppendUint32(e.b, *p) }
func (e *encoder) u64(_ string, p *uint64) { e.b = binary.LittleEndian.AppendUint64(e.b, *p) }

func (e *encoder) str(_ string, p *string) {
	e.list("", len(*p), 1)
	e.b = append(e.b, *p...)
}

func (e *encoder) bin(_ string, p *[]byte) {
	e.list("", len(*p), 1)
	e.b = append(e.b, *p...)
}

func (e *encoder) list(_ string, n, _ int) int {
	e.b = binary.LittleEndian.AppendUint32(e.b, uint32(n))
	return n
}

// decoder is the inverse of encoder. After the first error it yields zero values.
type decoder struct {
	b   []byte
	err error
}

// consume returns the next n bytes, or nil after an error. name identifies the field being read.
func (d *decoder) consume(name string, n uint64) []byte {
	if d.err == nil && n > uint64(len(d.b)) {
		d.err = fmt.Errorf("%w: encoded namespace ends inside %s", ErrCorrupt, name)
	}
	if d.err != nil {
		return nil
	}
	b := d.b[:n]
	d.b = d.b[n:]
	return b
}

func (d *decoder) u32(name string, p *uint32) {
	*p = 0
	if b := d.consume(name, 4); b != nil {
		*p = binary.LittleEndian.Uint32(b)
	}
}

func (d *decoder) u64(name string, p *uint64) {
	*p = 0
	if b := d.consume(name, 8); b != nil {
		*p = binary.LittleEndian.Uint64(b)
	}
}

func (d *decoder) str(name string, p *string) {
	var n uint32
	d.u32(name, &n)
	*p = string(d.consume(name, uint64(n)))
}

func (d *decoder) bin(name string, p *[]byte) {
	var n uint32
	d.u32(name, &n)
	*p = append([]byte(nil), d.consume(name, uint64(n))...)
}

// list rejects a length that cannot fit in the remaining input, which bounds allocation.
func (d *decoder) list(name string, _, minBytes int) int {
	var n uint32
	d.u32(name, &n)
	if d.err == nil && uint64(n)*uint64(minBytes) > uint64(len(d.b)) {
		d.err = fmt.Errorf("%w: encoded namespace is too short for %d %s", ErrCorrupt, n, name)
	}
	if d.err != nil {
		return 0
	}
	return int(n)
}

// fieldLister collects field names and values as text.
type fieldLister struct {
	names  []string
	values []string
}

func (l *fieldLister) add(name, value string) {
	l.names = append(l.names, name)
	l.values = append(l.values, value)
}

func (l *fieldLister) u32(name string, p *uint32) { l.add(name, strconv.FormatUint(uint64(*p), 10)) }
func (l *fieldLister) u64(name string, p *uint64) { l.add(name, strconv.FormatUint(*p, 10)) }
func (l *fieldLister) str(name string, p *string) { l.add(name, strconv.Quote(*p)) }
func (l *fieldLister) bin(name string, p *[]byte) { l.add(name, fmt.Sprintf("%x", *p)) }

func (l *fieldLister) list(name string, n, _ int) int {
	l.add("number of "+name, strconv.Itoa(n))
	return n
}
