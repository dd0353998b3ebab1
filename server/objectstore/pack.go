package objectstore

import (
	"encoding/base32"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/zeebo/blake3"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/runs"
)

// This file defines the names and contents of packs; see docs/reference/formats.md.

const (
	packsDir = "packs/"

	tagBytes      = 24 // after each page
	identityBytes = 16 // of a tag

	descriptionBytes = 2*len(ids.BlockKey{}) + runs.MembersBytes + 4 + 8*paging.MaxPartWords + 4 + len(salt{})

	// The age replaces the end of the salt, which is zero, because a longer name would not fit a path element.
	ageBytes = 8

	// directoryChars of the encoded description name a directory, and the rest the object. Each path element
	// then stays within 255 bytes, even with the suffix of an unfinished upload.
	directoryChars = 240
)

// nameEncoding is safe on file systems that ignore case.
var nameEncoding = base32.NewEncoding("0123456789abcdefghijklmnopqrstuv").WithPadding(base32.NoPadding)

// label stands for a tenant's or model's name, which may not be safe in a path.
type label [8]byte

func labelOf(name string) label {
	sum := blake3.Sum256([]byte("kvtier store label" + name))
	return label(sum[:])
}

// scope identifies one generation of a namespace.
type scope struct {
	tenant, model label
	namespace     paging.NamespaceID
	generation    uint64
}

func scopeOf(id paging.NamespaceID, ns *paging.Namespace, generation uint64) scope {
	return scope{labelOf(ns.Tenant), modelLabelOf(ns.Layout.Model), id, generation}
}

// isSelectedBy is the equivalent of paging.Selector.Matches.
func (s *scope) isSelectedBy(selector paging.Selector) bool {
	return (selector.Tenant == "" || labelOf(selector.Tenant) == s.tenant) &&
		(selector.Model == "" || modelLabelOf(selector.Model) == s.model) &&
		(selector.Namespace == paging.NamespaceID{} || selector.Namespace == s.namespace)
}

// purgedBy returns a function that reports whether one of purges has ended a scope.
func purgedBy(purges paging.PurgeList) func(scope) bool {
	known := map[scope]bool{}
	return func(s scope) bool {
		isPurged, ok := known[s]
		if !ok {
			isPurged = slices.ContainsFunc(purges,
				func(p paging.Purge) bool { return p.Generation > s.generation && s.isSelectedBy(p.Selector) })
			known[s] = isPurged
		}
		return isPurged
	}
}

// packID is what the name of a pack says.
type packID struct {
	scope
	epoch    uint32
	anchor   ids.BlockKey
	run      runs.Members
	previous ids.BlockKey   // anchor of the pack with the first block's parent, or zero
	position uint32         // of the anchor in its chain
	parts    paging.PartSet // of each block, including those that have no page at its position
	key      keyID
	salt     salt // also makes the name unique, so that no pack is ever overwritten
	age      packAge
}

// name returns the name of the pack's object.
func (p *packID) name() string {
	b := p.run.Append(slices.Clone(p.anchor[:]))
	b = append(b, p.previous[:]...)
	b = binary.LittleEndian.AppendUint32(b, p.position)
	for i := range paging.MaxPartWords {
		b = binary.LittleEndian.AppendUint64(b, p.parts.Word(i))
	}
	b = binary.LittleEndian.AppendUint32(b, uint32(p.key))
	b = append(b, p.salt[:len(p.salt)-ageBytes]...)
	b = binary.LittleEndian.AppendUint32(b, p.age.lastUsed)
	b = binary.LittleEndian.AppendUint32(b, p.age.maxSeconds)
	description := nameEncoding.EncodeToString(b)
	return p.namePrefix(formatVersion) + description[:directoryChars] + "/" + description[directoryChars:]
}

// namePrefix returns the part of the name that all format versions have in common.
func (p *packID) namePrefix(version uint64) string {
	return fmt.Sprintf("%s%x/%x-%x-%d/%d-v%d-",
		packsDir, p.tenant[:], p.model[:], p.namespace[:], p.generation, p.epoch, version)
}

var packPrefix = regexp.MustCompile(`^` + packsDir + `(\w+)/(\w+)-(\w+)-(\d+)/(\d+)-v(\d+)-`)

// parseNamePrefix is the inverse of packID.namePrefix. The version is 0 if name is not that of a pack.
func parseNamePrefix(name string) (p packID, version uint64, rest string) {
	fields := packPrefix.FindStringSubmatch(name)
	if fields == nil {
		return p, 0, ""
	}

	// The final comparison catches every malformed field.
	for i, dst := range [][]byte{p.tenant[:], p.model[:], p.namespace[:]} {
		decoded, _ := hex.DecodeString(fields[1+i])
		copy(dst, decoded)
	}
	p.generation, _ = strconv.ParseUint(fields[4], 10, 64)
	epoch, _ := strconv.ParseUint(fields[5], 10, 32)
	p.epoch = uint32(epoch)
	version, _ = strconv.ParseUint(fields[6], 10, 32)

	rest, ok := strings.CutPrefix(name, p.namePrefix(version))
	if !ok {
		return p, 0, ""
	}
	return p, version, rest
}

// isNewerPack reports whether name is that of a pack in a later format.
func isNewerPack(name string) bool {
	_, version, _ := parseNamePrefix(name)
	return version > uint64(release.Current)
}

// parsePackName is the inverse of packID.name. It accepts only names that name could have returned. For a
// pack in another format, it still returns the scope and the epoch.
func parsePackName(name string) (p packID, ok bool) {
	p, _, rest := parseNamePrefix(name)
	b, err := nameEncoding.DecodeString(strings.Replace(rest, "/", "", 1))
	if err != nil || len(b) != descriptionBytes {
		return p, false
	}

	p.anchor, b = ids.BlockKey(b), b[len(p.anchor):]
	p.run, b = runs.DecodeMembers(b), b[runs.MembersBytes:]
	p.previous, b = ids.BlockKey(b), b[len(p.previous):]
	p.position, b = binary.LittleEndian.Uint32(b), b[4:]
	for i := range paging.MaxPartWords {
		p.parts, b = p.parts.WithWord(i, binary.LittleEndian.Uint64(b)), b[8:]
	}
	p.key, b = keyID(binary.LittleEndian.Uint32(b)), b[4:]
	saltBytes := copy(p.salt[:len(p.salt)-ageBytes], b)
	b = b[saltBytes:]
	p.age = packAge{binary.LittleEndian.Uint32(b), binary.LittleEndian.Uint32(b[4:])}
	return p, p.name() == name
}

// offsets returns where each page starts, by part and block, and the size of the pack. The pages are
// ordered by part, so that a rank reads one range. A page that the pack lacks has the offset -1.
func (p *packID) offsets(layout *paging.Layout) (offsets [][paging.RunBlocks]int64, size int64) {
	offsets = make([][paging.RunBlocks]int64, len(layout.Parts))
	blocks := p.run.Len()
	for part := range offsets {
		only := p.parts.Intersect(paging.PartsOf(part))
		for i := range offsets[part] {
			offsets[part][i] = -1
			if i < blocks && !layout.PagesAt(int(p.position)+i, only).IsEmpty() {
				offsets[part][i] = size
				size += int64(layout.Parts[part].PageBytes) + p.trailerBytes()
			}
		}
	}
	return offsets, size
}

// trailerBytes returns what each page needs beyond its own size.
func (p *packID) trailerBytes() int64 {
	if p.key == 0 {
		return tagBytes
	}
	return tagBytes + gcmTagBytes
}

// tag returns the bytes that follow a page. The first identityBytes say which page it is, and the rest where
// it belongs. With a key, the page and its tag are encrypted together.
func (p *packID) tag(hash paging.BlockHash, part int, offset int64, checksum uint64) (tag [tagBytes]byte) {
	digest := func(dst, key []byte, numbers ...uint64) {
		key = slices.Clone(key)
		for _, n := range numbers {
			key = binary.LittleEndian.AppendUint64(key, n)
		}
		sum := blake3.Sum256(key)
		copy(dst, sum[:])
	}

	key, unique := paging.StorageKey(p.namespace, hash, part), binary.LittleEndian.Uint64(p.salt[:])
	digest(tag[:identityBytes], key[:], p.generation, checksum)
	digest(tag[identityBytes:], p.anchor[:], p.generation, checksum, uint64(offset), unique)
	return tag
}

// pack is a stored pack.
type pack struct {
	packID
	bytes   int64
	lastUse time.Time // see packAge.lastUse

	// Guarded by the lock of the index.
	used   time.Time // when it was written or reported as used
	seen   time.Time // when it was last known to exist
	listed bool      // a listing has shown it, and not only this node's upload
	locked bool      // this node does not accept its key; it is a miss, but not damaged
	bad    bool      // it must not be read; it stays in the index until a listing lacks it
}
