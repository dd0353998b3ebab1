package transport

import (
	"fmt"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/check/frozen"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/rdma"
	"github.com/kvtier/kvtier/tier"
)

func TestFrozenFormats(t *testing.T) {
	frozen.Text(t, "kinds", fmt.Sprintf("%d", []frameKind{
		frameRequest, frameCancel, framePage, frameMissing, frameEnd, frameHeartbeat, frameRelease,
		frameOffer, frameAnswer, frameDescriptor, frameReceipt, framePing, framePong, frameCorruptionReport,
	}))
	frozen.Text(t, "flags", fmt.Sprint(requestAllowsRDMA, answerFailed))
	frozen.Text(t, "limits",
		fmt.Sprint(framePageBytes, maxBatchBytes, maxRequestBlocks, maxRequestPages, maxRequestBytes, maxPongBytes))
	for _, r := range reasonErrors {
		frozen.Text(t, "reason "+reasonName(r.reason), fmt.Sprint(int(r.reason)))
	}

	payload := []byte("payload")
	h := header{kind: framePage, flags: 1, length: 7, request: 4, index: 5, offset: 6, value: paging.Checksum(payload)}
	frozen.Codec(t, "frame", h, appendFrame(nil, h, payload), parseHeader)

	request := &PageRequest{Namespace: frozen.ID(1), Generation: 7, timeout: time.Second}
	request.add(frozen.ID(2), 1, 4096)
	request.add(frozen.ID(2), 70, 8192)
	request.add(frozen.ID(3), 200, 100)
	frozen.Codec(t, "request", request, request.encode(request.timeout), decodeRequest)

	terms, withTerms := Terms{tier.Limits{MaxAgeSeconds: 60, RAMOnly: true}, true}, header{kind: frameRequest}
	terms.putIn(&withTerms)
	frozen.Codec(t, "terms", terms, appendFrame(nil, withTerms, nil), func(b []byte) (Terms, error) {
		h, err := parseHeader(b)
		return termsIn(&h), err
	})
	frozen.Text(t, "last uses", fmt.Sprint(frameLastUses, lastUseBytes, termRAMOnly, termIsCopy))

	missing := missingPage{index: 3, reason: ReasonBusy}
	frozen.Codec(t, "missing", missing, appendMissing(nil, missing), func(b []byte) (got missingPage, err error) {
		err = forEachMissing(b, func(m missingPage) error {
			got = m
			return nil
		})
		return got, err
	})

	g := descriptor{index: 1, region: rdma.Region{Key: 2, Address: 3}, sum: 4}
	frozen.Codec(t, "descriptor", []descriptor{g}, appendDescriptor(nil, g), decodeDescriptors)

	page := paging.PageID{BlockID: paging.BlockID{Namespace: frozen.ID(1), Hash: frozen.ID(2)}, Part: 3}
	frozen.Codec(t, "corruption report", page, encodeCorruptionReport(&page), decodeCorruptionReport)

	addresses := []string{"192.0.2.1:2", "[::1]:3"}
	frozen.Codec(t, "pong", []any{int64(9), addresses}, encodePong(9, addresses), func(b []byte) ([]any, error) {
		backlog, got, err := decodePong(b)
		return []any{backlog, got}, err
	})
}
