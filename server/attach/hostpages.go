package attach

import (
	"fmt"
	"io"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/tier"
)

// hostPage is a page stored as equally sized spans of an engine's memory file.
type hostPage struct {
	file  *shm.File
	spans []tier.Span
}

var (
	_ io.ReaderAt = hostPage{}
	_ io.WriterAt = hostPage{}
)

// ReadAt reads all of p from the page.
func (h hostPage) ReadAt(p []byte, off int64) (int, error) {
	return h.forEachSpan(p, off, h.file.ReadAt)
}

// WriteAt writes all of p to the page.
func (h hostPage) WriteAt(p []byte, off int64) (int, error) {
	return h.forEachSpan(p, off, h.file.WriteAt)
}

// forEachSpan maps p, at page offset off, to file ranges and calls access for each one.
func (h hostPage) forEachSpan(p []byte, off int64, access func([]byte, int64) (int, error)) (n int, err error) {
	spanBytes := h.spans[0].Bytes
	for n < len(p) && err == nil {
		i := (off + int64(n)) / spanBytes
		offsetInSpan := (off + int64(n)) % spanBytes
		if i >= int64(len(h.spans)) {
			return n, fmt.Errorf("offset %d is outside a page of %d bytes: %w",
				off+int64(n), spanBytes*int64(len(h.spans)), paging.ErrInvalid)
		}

		var done int
		done, err = access(p[n:min(len(p), n+int(spanBytes-offsetInSpan))], int64(h.spans[i].Addr)+offsetInSpan)
		n += done
	}
	return n, err
}
