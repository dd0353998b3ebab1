package rpc

import (
	"context"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/attach"
)

// A region is engine memory that is registered with the node, so that the node can copy pages to or
// from it. A fence is a counter in shared memory that orders those copies with the device's own
// asynchronous work: the node waits for one fence before it copies, and signals another afterwards.

// RegisterRegion registers memory exported by an engine.
func (p *pagesService) RegisterRegion(
	ctx context.Context,
	m *kvtierv1.RegisterRegionRequest,
) (*kvtierv1.RegisterRegionResponse, error) {
	att := callFrom(ctx).attachment
	ns, err := decodeNamespaceID(m.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	if n := len(m.GetParts()); n > paging.MaxParts {
		return nil, invalid("parts has %d entries, at most %d", n, paging.MaxParts)
	}

	region, err := att.RegisterRegion(ctx, ns, m)
	if err != nil {
		return nil, err
	}
	return &kvtierv1.RegisterRegionResponse{RegionId: region}, nil
}

// DropRegion unregisters a region.
func (p *pagesService) DropRegion(
	ctx context.Context,
	m *kvtierv1.DropRegionRequest,
) (*kvtierv1.DropRegionResponse, error) {
	att := callFrom(ctx).attachment
	return &kvtierv1.DropRegionResponse{}, att.DropRegion(m.GetRegionId())
}

// FetchInto copies pages into a region.
func (p *pagesService) FetchInto(
	ctx context.Context,
	m *kvtierv1.FetchIntoRequest,
) (*kvtierv1.FetchIntoResponse, error) {
	att := callFrom(ctx).attachment
	dec := p.decoders.Get().(*decoder)
	defer p.decoders.Put(dec)

	req := attach.FetchIntoRequest{Region: m.GetRegionId()}
	req.FirstBlock = int(m.GetFirstBlock())
	var err error
	if req.PrefillRate, err = decodePrefillRate(m.GetPrefillTokensPerSecond()); err != nil {
		return nil, err
	}
	if req.Parts, err = paging.PartSetFromWords(m.GetParts()); err != nil {
		return nil, err
	}
	if req.Namespace, req.Hashes, err = dec.decodeChain(m); err != nil {
		return nil, err
	}
	if req.Timeout, err = decodeDuration("timeout", m.GetTimeout(), 0, maxFetchTimeout); err != nil {
		return nil, err
	}

	if req.Blocks, err = decodeIndexes(m.GetRegionBlocks()); err != nil {
		return nil, err
	}
	if req.Wait, req.Signal, err = decodeFences(m.GetWait(), m.GetSignal()); err != nil {
		return nil, err
	}
	return att.FetchInto(ctx, &req)
}

const (
	defaultFenceTimeout = 10 * time.Second
	maxFenceTimeout     = time.Minute
)

// decodeFences decodes a call's optional wait and signal fences.
func decodeFences(wait, signal *kvtierv1.Fence) (*attach.Fence, *attach.Fence, error) {
	var out [2]*attach.Fence
	for i, f := range []*kvtierv1.Fence{wait, signal} {
		if f == nil {
			continue
		}

		timeout, err := decodeDuration("fence timeout", f.GetTimeout(), defaultFenceTimeout, maxFenceTimeout)
		if err != nil {
			return nil, nil, err
		}
		if f.GetValue() > shm.MaxFence {
			return nil, nil, invalid("fence value %d must be below 2^63, because devices compare with wraparound",
				f.GetValue())
		}
		out[i] = &attach.Fence{Slot: f.GetSlot(), Value: f.GetValue(), Timeout: timeout}
	}
	return out[0], out[1], nil
}

// releaseAfter serves a release that waits for a fence.
func releaseAfter(att *attach.Attachment, m *kvtierv1.ReleaseRequest, tokens []attach.ID) error {
	if len(tokens) > 0 {
		return invalid("adopt_tokens cannot be released with a fence")
	}
	f, _, err := decodeFences(m.GetWait(), nil)
	if err != nil {
		return err
	}
	return att.ReleaseAfter(m.GetLeaseIds(), f)
}
