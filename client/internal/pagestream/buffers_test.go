package pagestream

import (
	"testing"
)

// The second argument of Get and Put is the number of leased bytes, which count against the limit.
func TestBufferPoolReusesWithinLimit(t *testing.T) {
	pool := BufferPool{Limit: 1000}
	page := pool.Get(400, 400)
	pool.Put([]Page{{Data: page}, {}}, 0)
	if pool.freeBytes != 400 {
		t.Fatalf("%d bytes cached, want 400", pool.freeBytes)
	}

	reused := pool.Get(400, 400)
	if &reused[0] != &page[0] || pool.freeBytes != 0 {
		t.Errorf("buffer was not reused; %d bytes cached", pool.freeBytes)
	}

	// Free buffers are dropped until they fit in the part of the limit that is not leased.
	pool.Put([]Page{{Data: reused}, {Data: make([]byte, 300)}, {Data: make([]byte, 500)}}, 0)
	if pool.freeBytes > 1000 || pool.freeBytes < 500 {
		t.Errorf("%d bytes cached, want 500 to 1000", pool.freeBytes)
	}
	if other := pool.Get(200, 900); len(other) != 200 || pool.freeBytes > 100 {
		t.Errorf("%d bytes cached with 900 leased, want at most 100", pool.freeBytes)
	}

	pool.Put([]Page{{Data: make([]byte, 10)}}, 1000)
	if pool.freeBytes != 0 || len(pool.free) != 0 {
		t.Errorf("%d bytes cached with the whole limit leased, want 0", pool.freeBytes)
	}
}
