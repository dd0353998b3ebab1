package shm

import (
	"bytes"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// sampleFrames returns valid frames of several kinds, including the largest possible frame.
func sampleFrames() []frame {
	full := make([]Extent, MaxExtents)
	for i := range full {
		full[i] = Extent{ID: 4, Kind: KindStaging, Bytes: maxExtentBytes, FD: -1}
	}
	return []frame{
		{kind: frameHello, attachment: AttachmentID{1, 2, 3, 15: 9}},
		{kind: frameAck, seq: 1 << 31, count: 64},
		{kind: frameDone},
		{kind: frameWantWritable, extent: 7},
		{kind: frameExtents, seq: 5, extents: []Extent{{ID: 1, Kind: KindRAM, Bytes: 1 << 30, FD: -1}}},
		{kind: frameExtents, seq: 6, extents: full},
	}
}

// Each frame round-trips, and is rejected if it is truncated or has a trailing byte.
func TestFrames(t *testing.T) {
	for _, sample := range sampleFrames() {
		packet := appendFrame(nil, &sample)
		if len(packet) > maxFrameBytes {
			t.Errorf("kind %d has %d bytes, more than %d", sample.kind, len(packet), maxFrameBytes)
		}

		got, err := decodeFrame(packet)
		if err != nil {
			t.Fatal(err)
		}
		if diff := cmp.Diff(sample, *got, cmp.AllowUnexported(frame{})); diff != "" {
			t.Error(diff)
		}

		for length := range packet {
			if _, err := decodeFrame(packet[:length]); err == nil {
				t.Errorf("kind %d truncated to %d bytes was accepted", sample.kind, length)
			}
		}

		if _, err := decodeFrame(append(packet, 0)); err == nil {
			t.Errorf("kind %d with a trailing byte was accepted", sample.kind)
		}
	}
}

func FuzzDecodeFrame(f *testing.F) {
	for _, fr := range sampleFrames() {
		f.Add(appendFrame(nil, &fr))
	}

	f.Fuzz(func(t *testing.T, b []byte) {
		fr, err := decodeFrame(b)
		if err != nil {
			return
		}
		if again := appendFrame(nil, fr); !bytes.Equal(again, b) {
			t.Errorf("%x decodes and encodes to %x", b, again)
		}
	})
}
