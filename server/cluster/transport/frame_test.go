package transport

import (
	"bytes"
	"errors"
	"net"
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/peer"
)

// A header round-trips, and any flipped bit is detected.
func TestHeader(t *testing.T) {
	h := header{
		kind:    framePage,
		flags:   3,
		length:  1 << 20,
		request: 1<<63 + 7,
		index:   4095,
		offset:  127 << 20,
		value:   1<<64 - 1,
	}

	var b [headerBytes]byte
	h.put(b[:])
	if got, err := parseHeader(b[:]); err != nil || got != h {
		t.Errorf("parseHeader = %+v, %v; want %+v", got, err, h)
	}

	for bit := range headerBytes * 8 {
		b[bit/8] ^= 1 << (bit % 8)
		if _, err := parseHeader(b[:]); !errors.Is(err, paging.ErrCorrupt) {
			t.Errorf("bit %d flipped: %v, want %v", bit, err, paging.ErrCorrupt)
		}
		b[bit/8] ^= 1 << (bit % 8)
	}
}

// TestFrameBounds checks that each end of a connection accepts exactly its kinds of frame, up to
// each kind's payload limit.
func TestFrameBounds(t *testing.T) {
	accepts := map[role][]frameKind{
		bulkSource:    {frameRequest, frameCancel, frameRelease, frameOffer, frameReceipt},
		bulkFetcher:   {framePage, frameMissing, frameEnd, frameHeartbeat, frameAnswer, frameDescriptor, frameLastUses},
		controlServer: {framePing, frameCorruptionReport},
		controlDialer: {framePong},
	}

	var scratch [headerBytes]byte
	for receiver, kinds := range accepts {
		for kind := range frameKind(64) {
			limit, ok := receiver.maxPayload(kind)
			if ok != slices.Contains(kinds, kind) {
				t.Errorf("role %d accepts frames of kind %d: got %v, want %v", receiver, kind, ok, !ok)
			}
			if !ok {
				continue
			}

			h := header{kind: kind, length: limit}
			if _, err := readHeader(bytes.NewReader(encodeHeader(h)), receiver, scratch[:], 0); err != nil {
				t.Errorf("role %d, kind %d, %d bytes: %v", receiver, kind, limit, err)
			}

			h.length++
			_, err := readHeader(bytes.NewReader(encodeHeader(h)), receiver, scratch[:], 0)
			if !errors.Is(err, paging.ErrInvalid) {
				t.Errorf("role %d, kind %d, %d bytes: %v, want %v", receiver, kind, h.length, err, paging.ErrInvalid)
			}
		}
	}
}

// encodeHeader returns the wire form of h.
func encodeHeader(h header) []byte {
	b := make([]byte, headerBytes)
	h.put(b)
	return b
}

// TestPayloadIsChecked checks that readPayload detects a flipped bit.
func TestPayloadIsChecked(t *testing.T) {
	b := appendFrame(nil, header{kind: frameRequest}, []byte("argument"))
	h, err := parseHeader(b)
	if err != nil {
		t.Fatal(err)
	}
	if got, err := readPayload(bytes.NewReader(b[headerBytes:]), &h, nil); err != nil || string(got) != "argument" {
		t.Errorf("readPayload = %q, %v; want the original payload", got, err)
	}

	b[headerBytes+3] ^= 8
	if _, err := readPayload(bytes.NewReader(b[headerBytes:]), &h, nil); !errors.Is(err, paging.ErrCorrupt) {
		t.Errorf("payload with a flipped bit: %v, want %v", err, paging.ErrCorrupt)
	}
}

// pageSpec describes one page of a request.
type pageSpec struct{ block, part, bytes int }

// requestOf builds a request for pages, or returns nil if they do not fit in one.
func requestOf(pages ...pageSpec) *PageRequest {
	r := &PageRequest{Namespace: ns}
	for _, p := range pages {
		if !r.fits(hashOf(p.block), p.part, uint32(p.bytes), maxBatchBytes) {
			return nil
		}
		r.add(hashOf(p.block), p.part, uint32(p.bytes))
	}
	return r
}

// A request round-trips through its encoding.
func TestRequest(t *testing.T) {
	r := requestOf(
		pageSpec{block: 0, part: 0, bytes: 4096},
		pageSpec{block: 0, part: 5, bytes: 77},
		pageSpec{block: 0, part: 63, bytes: 1 << 20},
		pageSpec{block: 1, part: 5, bytes: 77},
		pageSpec{block: 0, part: 0, bytes: 4096},
	)
	got, err := decodeRequest(r.encode(1500 * time.Millisecond))
	if err != nil {
		t.Fatal(err)
	}
	sameBlocks := got.Namespace == r.Namespace && slices.Equal(got.Blocks, r.Blocks)
	samePages := slices.Equal(got.blockIndexes, r.blockIndexes) && slices.Equal(got.parts, r.parts)
	sameSizes := got.lengths == r.lengths && got.bytes == r.bytes
	if !sameBlocks || !samePages || !sameSizes || got.timeout != 1500*time.Millisecond {
		t.Errorf("got %+v, want %+v", got, r)
	}

	block, part, length := got.At(3)
	if block != 1 || part != 5 || length != 77 || got.Len() != 5 || got.Bytes() != 2*(4096+77)+1<<20 {
		t.Errorf(
			"page 3 is block %d part %d with %d bytes, of %d pages and %d bytes; want block 1 part 5 with 77, of 5",
			block,
			part,
			length,
			got.Len(),
			got.Bytes(),
		)
	}
}

// TestRequestFits checks the rules by which a page may be added to a request.
func TestRequestFits(t *testing.T) {
	onePage := requestOf(pageSpec{block: 0, part: 3, bytes: 4096})
	for _, c := range []struct {
		what              string
		block, part, size int
		fits              bool
	}{
		{"the next part", 0, 4, 9, true},
		{"the next block", 1, 3, 4096, true},
		{"an earlier part", 0, 2, 9, false},
		{"the same page", 0, 3, 4096, false},
		{"the same part with another length", 1, 3, 4097, false},
		{"over the batch limit", 1, 4, maxBatchBytes, false},
	} {
		if got := onePage.fits(hashOf(c.block), c.part, uint32(c.size), maxBatchBytes); got != c.fits {
			t.Errorf("%s fits: %v, want %v", c.what, got, c.fits)
		}
	}

	// A single page may exceed the batch limit.
	if big := requestOf(pageSpec{block: 0, part: 0, bytes: paging.MaxPageBytes}); big == nil {
		t.Error("an oversized page does not fit into an empty request")
	} else if _, err := decodeRequest(big.encode(time.Second)); err != nil {
		t.Errorf("oversized page: %v", err)
	}

	// A request with the maximum number of blocks takes no further block, and its encoding fits a
	// frame.
	full := &PageRequest{}
	for i := range maxRequestBlocks {
		full.add(hashOf(i), 0, 1)
	}

	if full.fits(hashOf(maxRequestBlocks), 0, 1, maxBatchBytes) ||
		!full.fits(hashOf(maxRequestBlocks-1), 1, 1, maxBatchBytes) {
		t.Error("at the block limit, want a new block refused and another part of the last block accepted")
	}
	if n := len(full.encode(time.Second)); n > maxRequestBytes {
		t.Errorf("a full request has %d bytes, more than %d", n, maxRequestBytes)
	}
}

// TestRequestRefused corrupts an encoded request in each way that the decoder checks for.
func TestRequestRefused(t *testing.T) {
	validRequest := func() []byte {
		return requestOf(
			pageSpec{block: 0, part: 1, bytes: 4096},
			pageSpec{block: 0, part: 2, bytes: 77},
			pageSpec{block: 1, part: 1, bytes: 4096},
		).encode(time.Second)
	}

	// Offsets of the part table and the block table. Bytes 36 and 38 hold their lengths.
	const parts, blocks = requestFixedBytes, requestFixedBytes + 2*requestPartBytes
	for what, corrupt := range map[string]func(b []byte) []byte{
		"truncated header":                 func(b []byte) []byte { return b[:requestFixedBytes-1] },
		"last byte missing":                func(b []byte) []byte { return b[:len(b)-1] },
		"trailing byte":                    func(b []byte) []byte { return append(b, 0) },
		"no parts":                         func(b []byte) []byte { b[36] = 0; return b },
		"too many parts":                   func(b []byte) []byte { b[36], b[37] = 1, 1; return b }, // 257
		"no blocks":                        func(b []byte) []byte { b[38] = 0; return b },
		"blocks lack the word for part 64": func(b []byte) []byte { b[parts+requestPartBytes] = 64; return b },
		"parts out of order":               func(b []byte) []byte { b[parts+requestPartBytes] = 1; return b },
		"non-zero padding":                 func(b []byte) []byte { b[parts+1] = 1; return b },
		"zero page length":                 func(b []byte) []byte { clear(b[parts+4 : parts+8]); return b },
		"oversized page":                   func(b []byte) []byte { b[parts+7] = 0x80; return b },
		"batch too large":                  func(b []byte) []byte { b[parts+6] = 0x70; return b },
		"empty part set":                   func(b []byte) []byte { clear(b[blocks+32 : blocks+40]); return b },
		"undeclared part":                  func(b []byte) []byte { b[blocks+32] |= 8; return b },
		"unused part":                      func(b []byte) []byte { b[blocks+32] &^= 4; return b },
	} {
		if _, err := decodeRequest(corrupt(validRequest())); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("%s: %v, want %v", what, err, paging.ErrInvalid)
		}
	}

	if _, err := decodeRequest(validRequest()); err != nil {
		t.Errorf("the valid request was rejected: %v", err)
	}
}

// TestReasonsAreSentinels checks that a PageError matches the sentinel error of its reason, and
// that reasonOf recovers the reason.
func TestReasonsAreSentinels(t *testing.T) {
	for _, c := range []struct {
		reason paging.Reason
		want   error
	}{
		{paging.ReasonNotFound, paging.ErrNotFound},
		{paging.ReasonNoSpace, paging.ErrNoSpace},
		{paging.ReasonOverQuota, paging.ErrOverQuota},
		{paging.ReasonTimeout, paging.ErrExpired},
		{paging.ReasonCorrupt, paging.ErrCorrupt},
		{paging.ReasonWrongPage, paging.ErrWrongPage},
		{paging.ReasonWrongPage, paging.ErrCorrupt},
		{paging.ReasonIO, paging.ErrIO},
		{paging.ReasonStopping, paging.ErrClosed},
		{paging.ReasonUnreachable, paging.ErrUnavailable},
		{paging.ReasonInFlight, paging.ErrUnavailable},
		{ReasonDenied, paging.ErrDenied},
		{ReasonMismatch, paging.ErrUnknownNamespace},
		{paging.Reason(200), paging.ErrUnavailable},
	} {
		err := error(&PageError{Reason: c.reason})
		if !errors.Is(err, c.want) {
			t.Errorf("%v does not match the sentinel %v", err, c.want)
		}
		if got := reasonOf(err); got != c.reason {
			t.Errorf("reasonOf(%v) = %v, want %v", err, got, c.reason)
		}
	}

	if errors.Is(&PageError{Reason: paging.ReasonCorrupt}, paging.ErrWrongPage) {
		t.Error("ReasonCorrupt matches ErrWrongPage")
	}
	if got := reasonOf(paging.ErrWrongPage); got != paging.ReasonWrongPage {
		t.Errorf("reasonOf(%v) = %v, want ReasonWrongPage", paging.ErrWrongPage, got)
	}
}

// addFuzzSeeds adds a valid example of each kind of frame and payload.
func addFuzzSeeds(f *testing.F) {
	f.Add([]byte{})
	f.Add(requestOf(
		pageSpec{block: 0, part: 1, bytes: 4096},
		pageSpec{block: 0, part: 2, bytes: 77},
		pageSpec{block: 1, part: 1, bytes: 4096},
	).encode(time.Second))
	f.Add(appendFrame(nil, header{kind: framePing}, nil))
	f.Add(
		encodeCorruptionReport(&paging.PageID{BlockID: paging.BlockID{Namespace: ns, Hash: hashOf(block1)}, Part: 63}),
	)
	f.Add(appendMissing(appendMissing(nil, missingPage{0, paging.ReasonNotFound}), missingPage{4095, paging.ReasonIO}))
	f.Add(appendFrame(nil, header{kind: frameCancel, request: 1}, nil))

	// Sequences: a request and its cancellation, a page frame and its data, a heartbeat and an end.
	request := requestOf(pageSpec{block: 0, part: 0, bytes: 64}).encode(time.Second)
	f.Add(appendFrame(appendFrame(nil, header{kind: frameRequest}, request), header{kind: frameCancel}, nil))
	page := make([]byte, 64)
	f.Add(append(encodeHeader(header{kind: framePage, length: 64, value: paging.Checksum(page)}), page...))
	f.Add(append(encodeHeader(header{kind: frameHeartbeat}), encodeHeader(header{kind: frameEnd, flags: 9})...))
}

// FuzzDecoders checks that decoding round-trips and never panics.
func FuzzDecoders(f *testing.F) {
	addFuzzSeeds(f)
	f.Fuzz(func(t *testing.T, b []byte) {
		if r, err := decodeRequest(b); err == nil {
			if n := r.timeout.Milliseconds(); n >= 1 && n <= 1<<31 && !bytes.Equal(r.encode(r.timeout), b) {
				t.Errorf("request of %x encodes to %x", b, r.encode(r.timeout))
			}
		}
		if p, err := decodeCorruptionReport(b); err == nil && !bytes.Equal(encodeCorruptionReport(&p), b) {
			t.Errorf("report %x encodes to %x", b, encodeCorruptionReport(&p))
		}

		var encoded []byte
		if forEachMissing(b, func(m missingPage) error { encoded = appendMissing(encoded, m); return nil }) == nil &&
			len(encoded) != len(b) {
			t.Errorf("list %x encodes to %x", b, encoded)
		}
		if len(b) >= headerBytes {
			if h, err := parseHeader(b); err == nil && !bytes.Equal(encodeHeader(h), b[:headerBytes]) {
				t.Errorf("header %x encodes to %x", b[:headerBytes], encodeHeader(h))
			}
		}
	})
}

// scriptedConn reads fixed bytes and discards writes.
type scriptedConn struct {
	net.Conn
	in *bytes.Reader
}

func (f *scriptedConn) Read(b []byte) (int, error)       { return f.in.Read(b) }
func (f *scriptedConn) Write(b []byte) (int, error)      { return len(b), nil }
func (f *scriptedConn) Close() error                     { return nil }
func (f *scriptedConn) SetDeadline(time.Time) error      { return nil }
func (f *scriptedConn) SetReadDeadline(time.Time) error  { return nil }
func (f *scriptedConn) SetWriteDeadline(time.Time) error { return nil }

// connWithInput returns a connection that reads b and discards writes.
func connWithInput(b []byte) *peer.Conn {
	c := &scriptedConn{in: bytes.NewReader(b)}
	return &peer.Conn{Conn: c, Node: ids.NodeID{9}}
}

// fixChecksums returns a copy of b with valid frame checksums, so that the fuzzer gets past them.
func fixChecksums(b []byte) []byte {
	b = bytes.Clone(b)
	for offset := 0; offset+headerBytes <= len(b); {
		h, _ := parseHeader(b[offset:])
		rest := b[offset+headerBytes:]
		h.length = min(h.length&0xffff, uint32(len(rest)))
		if h.kind != framePage && h.length > 0 {
			h.value = paging.Checksum(rest[:h.length])
		}
		h.put(b[offset:])
		offset += headerBytes + int(h.length)
	}
	return b
}

// FuzzStreams feeds arbitrary bytes to every connection reader. They must terminate, release their
// pins and accept only intact pages.
func FuzzStreams(f *testing.F) {
	addFuzzSeeds(f)
	f.Fuzz(func(t *testing.T, input []byte) {
		if len(input)%2 == 1 {
			input = fixChecksums(input)
		}

		// Feed the input to the serving side.
		nodes := newCluster(t, newFaultyNetwork())
		local := nodes.add(1, nil)
		local.src.put(hashOf(block0), part0, 64, inRAM)
		local.src.put(hashOf(block1), part1, 4096, onDisk)
		local.serveBulk(connWithInput(input))
		local.serveControl(connWithInput(input))

		// Then to the fetching side, as the response to a request for two pages.
		remoteNode := newRemote(local.Transport, ids.NodeID{9})
		links := newPeerLinks(remoteNode)
		downloader := newDownload(links, links.main, connWithInput(input))
		sink := newSink(t, wantedPage(block0, part0, 64), wantedPage(block1, part0, 64))
		call := newCall(t.Context(), local.Transport, sink.req)
		batch := &pageBatch{call: call, req: requestOf(
			pageSpec{block: 0, part: 0, bytes: 64},
			pageSpec{block: 1, part: 0, bytes: 64},
		), stream: downloader, queue: &sourceQueue{source: remoteNode}}
		for i := range sink.req.Pages {
			slot, _ := sink.Slot(i)
			batch.pages = append(batch.pages, batchPage{index: i, slot: slot})
			call.mu.pages[i].batch = batch
		}

		// Acquire what reserveCapacity would for the two 64-byte pages, and then read the response.
		_ = remoteNode.inflight.acquireFor(t.Context(), call.user, 128)
		_ = local.inflight.acquireFor(t.Context(), call.user, 128)
		_ = downloader.permits.acquire(t.Context(), 1)
		downloader.send(batch, time.Second)
		downloader.run()
		<-call.done
		call.workers.Wait()
		for i := range sink.req.Pages {
			if result := sink.result(i); result.Err == nil && paging.Checksum(sink.slots[i]) != result.Checksum {
				t.Errorf("corrupt page %d was accepted", i)
			}
		}

		if leaked := local.inflight.inUse(); leaked != 0 {
			t.Errorf("leaked %d in-flight bytes", leaked)
		}

		// Finally, feed it to the dialing side of a control connection.
		ctl := newControl(links, links.main, connWithInput(input))
		ctl.run()
	})
}
