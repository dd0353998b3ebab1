package rpc

import (
	"encoding/binary"
	"fmt"
	"hash/maphash"
	"math"
	"regexp"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/proto/wire"
	"github.com/kvtier/kvtier/server/api/routerapi"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/tier"
)

// This file validates the fields of requests and converts them to the types of packages attach and
// tier. Malformed fields fail with paging.ErrInvalid. Block hashes arrive packed: one bytes field
// that holds 32 bytes per block.

// invalid formats an error that wraps paging.ErrInvalid.
func invalid(format string, args ...any) error {
	return fmt.Errorf(format+": %w", append(args, paging.ErrInvalid)...)
}

// decodeNamespaceID checks the length of a namespace ID.
func decodeNamespaceID(b []byte) (paging.NamespaceID, error) {
	if len(b) != len(paging.NamespaceID{}) {
		return paging.NamespaceID{}, invalid("namespace_id has %d bytes, want 32", len(b))
	}
	return paging.NamespaceID(b), nil
}

// decodeID decodes an attachment ID or reservation token.
func decodeID(field string, b []byte) (attach.ID, error) {
	if len(b) != wire.AttachmentBytes {
		return attach.ID{}, invalid("%s has %d bytes, want %d", field, len(b), wire.AttachmentBytes)
	}
	return attach.ID(b), nil
}

// decodeOptionalID is like decodeID, but returns nil for an empty field.
func decodeOptionalID(field string, b []byte) (*attach.ID, error) {
	if len(b) == 0 {
		return nil, nil
	}
	v, err := decodeID(field, b)
	return &v, err
}

// decodeParent decodes a parent_hash. An empty one becomes the zero hash.
func decodeParent(b []byte) (parent paging.BlockHash, err error) {
	if len(b) != 0 && len(b) != len(parent) {
		return parent, invalid("parent_hash has %d bytes, want 0 or %d", len(b), len(parent))
	}
	copy(parent[:], b)
	return parent, nil
}

// appendHashes unpacks 1 to paging.MaxCallBlocks block hashes into dst.
func appendHashes(dst []paging.BlockHash, b []byte) ([]paging.BlockHash, error) {
	const size = len(paging.BlockHash{})
	n := len(b) / size
	switch {
	case len(b)%size != 0:
		return dst, invalid("block_hashes has %d bytes, want a multiple of %d", len(b), size)
	case n == 0:
		return dst, invalid("block_hashes is empty: at least one block is required")
	case n > paging.MaxCallBlocks:
		return dst, invalid("block_hashes has %d blocks, at most %d are allowed per call", n, paging.MaxCallBlocks)
	}
	return paging.AppendUnpackedHashes(dst, b)
}

// duplicateFinder detects repeated block hashes without allocating on each call. The zero value is
// ready to use. It is not safe for concurrent use.
type duplicateFinder struct {
	table []int32 // open-addressing table of index+1; 0 is empty
}

// maxProbes is the average probe count above which the input is assumed to be adversarial.
const maxProbes = 8

// find returns the indexes of the first duplicate pair.
func (f *duplicateFinder) find(hashes []paging.BlockHash) (first, second int, ok bool) {
	// Use a power of two that keeps the table at most half full.
	size := 4
	for size < 2*len(hashes) {
		size *= 2
	}

	if cap(f.table) < size {
		f.table = make([]int32, size)
	}

	// Block hashes are normally uniform, so their own bits serve as the table hash. Fall back to a
	// seeded hash if they were crafted to collide.
	ownBits := func(hash *paging.BlockHash) uint64 { return binary.LittleEndian.Uint64(hash[8:]) }
	first, second, ok, gaveUp := probeForDuplicate(f.table[:size], hashes, ownBits, maxProbes*len(hashes))
	if gaveUp {
		seed := maphash.MakeSeed()
		seeded := func(hash *paging.BlockHash) uint64 { return maphash.Bytes(seed, hash[:]) }
		first, second, ok, _ = probeForDuplicate(f.table[:size], hashes, seeded, math.MaxInt)
	}
	return first, second, ok
}

// probeForDuplicate inserts hashes into table, whose length is a power of two, until it finds a
// duplicate or exhausts the probe budget.
func probeForDuplicate(
	table []int32,
	hashes []paging.BlockHash,
	hash func(*paging.BlockHash) uint64,
	probes int,
) (first, second int, ok, gaveUp bool) {
	clear(table)
	mask := uint64(len(table) - 1)
	for i := range hashes {
		for slot := hash(&hashes[i]) & mask; ; slot = (slot + 1) & mask {
			entry := table[slot]
			if entry == 0 {
				table[slot] = int32(i + 1)
				break
			}
			if hashes[entry-1] == hashes[i] {
				return int(entry - 1), i, true, false
			}

			probes--
			if probes < 0 {
				return 0, 0, false, true
			}
		}
	}
	return 0, 0, false, false
}

// rejectDuplicates returns paging.ErrInvalid if there is a duplicate.
func (f *duplicateFinder) rejectDuplicates(hashes []paging.BlockHash) error {
	if first, second, ok := f.find(hashes); ok {
		return invalid("block_hashes: block %d repeats block %d (%s)", second, first, hashes[first].Short())
	}
	return nil
}

// decodeDuration returns defaultValue for an absent or zero duration, and rejects values outside
// [0, limit].
func decodeDuration(field string, d *durationpb.Duration, defaultValue, limit time.Duration) (time.Duration, error) {
	if d == nil {
		return defaultValue, nil
	}

	v := d.AsDuration()
	switch {
	case d.CheckValid() != nil || v < 0:
		return 0, invalid("%s is not a valid duration", field)
	case v == 0:
		return defaultValue, nil
	case v > limit:
		return 0, invalid("%s is %v, at most %v", field, v, limit)
	}
	return v, nil
}

// decodeIndexes unpacks little-endian uint32 values.
func decodeIndexes(b []byte) ([]uint32, error) {
	if len(b)%4 != 0 || len(b)/4 > paging.MaxCallBlocks {
		return nil, invalid("index list has %d bytes: want 4 per entry and at most %d entries",
			len(b), paging.MaxCallBlocks)
	}

	out := make([]uint32, 0, len(b)/4)
	for ; len(b) > 0; b = b[4:] {
		out = append(out, binary.LittleEndian.Uint32(b))
	}
	return out, nil
}

// decodeRetention returns nil for an absent message.
func decodeRetention(r *kvtierv1.Retention) (*paging.Retention, error) {
	if r == nil {
		return nil, nil
	}
	if r.GetPriority() > 100 {
		return nil, invalid("retention.priority is %d, at most 100", r.GetPriority())
	}
	ttl, err := decodeDuration("retention.ttl", r.GetTtl(), 0, math.MaxInt64)
	if err != nil {
		return nil, err
	}
	return &paging.Retention{
		Priority:     uint8(r.GetPriority()),
		TTL:          ttl,
		RefreshOnHit: r.GetRefreshOnHit(),
		LowValue:     r.GetLowValue(),
	}, nil
}

// decodeLayout converts a layout without validating it.
func decodeLayout(l *kvtierv1.Layout) paging.Layout {
	out := paging.Layout{
		Model: l.GetModel(), Revision: l.GetRevision(), DType: l.GetDtype(), KVDType: l.GetKvDtype(),
		Attention: l.GetAttention(), Layers: l.GetLayers(), KVHeads: l.GetKvHeads(), HeadDim: l.GetHeadDim(),
		EngineLayout: l.GetEngineLayout(), EngineEpoch: l.GetEngineEpoch(),
		TP: l.GetTensorParallel(), PP: l.GetPipelineParallel(), CP: l.GetContextParallel(),
		ISA: l.GetIsa(), HashAlgorithm: l.GetHashAlgorithm(), HashSeed: l.GetHashSeed(),
		BlockTokens:   l.GetBlockTokens(),
		HashLookahead: l.GetHashLookahead(), ReshardFormat: l.GetReshardFormat(),
		ReshardObstacle: l.GetReshardObstacle(),
	}

	for _, p := range l.GetParts() {
		out.Parts = append(out.Parts, paging.Part{
			Name: p.GetName(), PageBytes: p.GetPageBytes(), BlocksPerPage: p.GetBlocksPerPage(),
			LastBlocks: p.GetLastBlocks(), Ranks: p.GetRanks(),
		})
	}
	return out
}

// checkClientVersions returns paging.ErrIncompatible unless the client's release is this one or an adjacent one.
func checkClientVersions(client release.Range) error {
	if _, ok := release.Supported().Negotiate(client); ok {
		return nil
	}
	mismatch := release.Mismatch("the client", client, "the node", release.Supported())
	return fmt.Errorf("%s: %w", mismatch, paging.ErrIncompatible)
}

// validateHello checks the first message of an Attach stream. h is nil if that was not a hello.
func validateHello(h *kvtierv1.Hello) error {
	if h == nil {
		return invalid("the attach stream must start with a hello")
	}
	if newest := h.GetProtocolVersion(); newest < uint32(release.Previous) {
		return checkClientVersions(release.Range{Newest: release.Version(newest)})
	}

	for _, f := range [...]struct{ name, value string }{
		{"engine", h.GetEngine()}, {"engine_version", h.GetEngineVersion()}, {"group_id", h.GetGroupId()},
		{"device", h.GetDevice()},
	} {
		if len(f.value) > wire.MaxNameBytes {
			return invalid("hello.%s has %d bytes, at most %d", f.name, len(f.value), wire.MaxNameBytes)
		}
	}

	if err := validateSettingNames(h.GetSettingDigests()); err != nil {
		return err
	}
	if h.GetInstance() != nil {
		if err := routerapi.ValidateInstance(h.GetInstance()); err != nil {
			return err
		}
	}

	secretBytes := len(h.GetGroupSecret())
	switch {
	case h.GetGroupId() == "" && secretBytes > 0:
		return invalid("hello.group_secret without group_id")
	case h.GetGroupId() != "" && (secretBytes < wire.MinSecretBytes || secretBytes > wire.MaxSecretBytes):
		return invalid("hello.group_secret has %d bytes, want %d to %d",
			secretBytes, wire.MinSecretBytes, wire.MaxSecretBytes)
	case len(h.GetRanks()) > wire.MaxRanks:
		return invalid("hello.ranks has %d ranks, at most %d", len(h.GetRanks()), wire.MaxRanks)
	}
	_, err := decodeOptionalID("hello.previous_attachment", h.GetPreviousAttachment())
	return err
}

// settingName allows only characters that the status can print without quotes.
var settingName = regexp.MustCompile(`^\w+$`)

func validateSettingNames(digests map[string]uint32) error {
	if len(digests) > wire.MaxSettings {
		return invalid("hello.setting_digests has %d names, at most %d", len(digests), wire.MaxSettings)
	}
	for name := range digests {
		if len(name) > wire.MaxSettingNameBytes || !settingName.MatchString(name) {
			return invalid("hello.setting_digests has the name %.100q, want 1 to %d letters, digits and underscores",
				name, wire.MaxSettingNameBytes)
		}
	}
	return nil
}

// decoder decodes requests into reusable buffers. The slices it returns are valid until its next
// use.
type decoder struct {
	hashes     []paging.BlockHash
	duplicates duplicateFinder
}

// chainRequest is any message that identifies blocks of a namespace.
type chainRequest interface {
	GetNamespaceId() []byte
	GetBlockHashes() []byte
}

// decodeChain returns the namespace and the block hashes of a request.
func (d *decoder) decodeChain(m chainRequest) (paging.NamespaceID, []paging.BlockHash, error) {
	ns, err := decodeNamespaceID(m.GetNamespaceId())
	if err != nil {
		return ns, nil, err
	}
	hashes, err := d.decodeHashes(m.GetBlockHashes())
	return ns, hashes, err
}

// decodeHashes unpacks block hashes and rejects duplicates.
func (d *decoder) decodeHashes(b []byte) ([]paging.BlockHash, error) {
	hashes, err := appendHashes(d.hashes[:0], b)
	if err != nil {
		return nil, err
	}
	d.hashes = hashes
	return hashes, d.duplicates.rejectDuplicates(hashes)
}

// maxLeaseTTL limits a requested lease lifetime. Clients that need longer must renew.
const maxLeaseTTL = 24 * time.Hour

// maxFetchTimeout limits how long a fetch may wait for I/O.
const maxFetchTimeout = 10 * time.Minute

// decodeFetch overwrites r with the contents of m.
func (d *decoder) decodeFetch(m *kvtierv1.FetchRequest, r *attach.FetchRequest) (err error) {
	*r = attach.FetchRequest{}
	r.SkipHitStats = m.GetUncounted()
	r.IsTransfer = m.GetTransfer()
	r.Chunked = m.GetChunked()
	r.FirstBlock = int(m.GetFirstBlock())
	if r.Load, err = decodeLoad(m.GetLoad()); err != nil {
		return err
	}
	if r.Parts, err = paging.PartSetFromWords(m.GetParts()); err != nil {
		return err
	}
	if r.Mode, err = decodeMode(m.GetMode()); err != nil {
		return err
	}
	if r.Timeout, err = decodeDuration("timeout", m.GetTimeout(), 0, maxFetchTimeout); err != nil {
		return err
	}

	if r.TTL, err = decodeDuration("lease_ttl", m.GetLeaseTtl(), 0, maxLeaseTTL); err != nil {
		return err
	}
	if r.Target, err = decodeMemoryTier("wanted_tier", m.GetWantedTier()); err != nil {
		return err
	}
	r.Namespace, r.Hashes, err = d.decodeChain(m)
	return err
}

// decodeMemoryTier accepts the tiers that engines can map.
func decodeMemoryTier(field string, t kvtierv1.Tier) (paging.Tier, error) {
	switch t {
	case kvtierv1.Tier_TIER_UNSPECIFIED, kvtierv1.Tier_TIER_RAM, kvtierv1.Tier_TIER_HBM:
		return paging.Tier(t), nil
	}
	return 0, invalid("%s is %v, want TIER_RAM or TIER_HBM", field, t)
}

// decodeMode converts a fetch mode. The default is a prefix fetch.
func decodeMode(m kvtierv1.FetchMode) (tier.Mode, error) {
	switch m {
	case kvtierv1.FetchMode_FETCH_MODE_UNSPECIFIED, kvtierv1.FetchMode_FETCH_MODE_PREFIX:
		return tier.ModePrefix, nil
	case kvtierv1.FetchMode_FETCH_MODE_SET:
		return tier.ModeSet, nil
	}
	return 0, invalid("unknown mode %v", m)
}

// decodePrefillRate validates an engine's prefill rate, in tokens per second. 0 means unknown.
func decodePrefillRate(rate float64) (float64, error) {
	// Tokens are divided by the rate, so a tiny one would overflow their prefill time.
	if (rate != 0 && rate < 1) || math.IsNaN(rate) || math.IsInf(rate, 0) {
		return 0, invalid("prefill rate is %v tokens per second, want at least 1, or 0 if unknown", rate)
	}
	return rate, nil
}

// decodeLoad returns the zero Load if m is absent.
func decodeLoad(m *kvtierv1.Load) (tier.Load, error) {
	if m == nil {
		return tier.Load{}, nil
	}
	if m.GetId() == 0 || m.GetDueUnixMicros() <= 0 {
		return tier.Load{}, invalid("a load needs an id other than 0 and a positive due time")
	}
	return tier.Load{ID: m.GetId(), Due: time.UnixMicro(m.GetDueUnixMicros())}, nil
}
