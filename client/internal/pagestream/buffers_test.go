package pagestream

import (
	"testing"
)

func TestBufferPoolReusesWithinLimit(t *testing.T) {
	s := BufferPool{Limit: 1000}
	page := s.Get(400, 400)
	s.Put([]Page{{Data: page}, {}}, 0)
	if s.bytes != 400 {
		t.Fatalf("%d bytes cached, want 400", s.bytes)
	}

	again := s.Get(400, 400)
	if &again[0] != &page[0] || s.bytes != 0 {
		t.Errorf("buffer was not reused; %d bytes cached", s.bytes)
	}

	s.Put([]Page{{Data: again}, {Data: make([]byte, 300)}, {Data: make([]byte, 500)}}, 0)
	if s.bytes > 1000 || s.bytes < 500 {
		t.Errorf("%d bytes cached, want 500 to 1000", s.bytes)
	}
	if other := s.Get(200, 900); len(other) != 200 || s.bytes > 100 {
		t.Errorf("%d bytes cached with 900 leased", s.bytes)
	}

	s.Put([]Page{{Data: make([]byte, 10)}}, 1000)
	if s.bytes != 0 || len(s.free) != 0 {
		t.Errorf("%d bytes cached with the whole limit leased", s.bytes)
	}
}
