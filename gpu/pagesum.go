package gpu

import "math"

// PageSumKernel is the name of the page checksum kernel.
const PageSumKernel = "page_sum"

// PageSum describes a launch that computes paging.Checksum for each page on the device. Launch does
// not retain the struct or Pages.
type PageSum struct {
	Pages []Addr // each a multiple of 16; at most MaxBatch
	Bytes int64  // page size: a positive multiple of 16, at most MaxPageBytes
	Out   Addr   // receives one uint64 per page; 8-byte aligned
}

// MaxPageBytes is the largest page that PageSum takes.
const MaxPageBytes = 1 << 30

// ChunkBytes is the size of the chunks that are hashed in parallel.
const ChunkBytes = 64 << 10

// Name returns PageSumKernel.
func (p *PageSum) Name() string { return PageSumKernel }

// Validate reports the first bad argument as an *ArgError.
func (p *PageSum) Validate() error {
	if len(p.Pages) > MaxBatch {
		return pageSumErr("len(Pages)", int64(len(p.Pages)), "at most 65536", ErrShape)
	}
	if p.Bytes <= 0 || p.Bytes > MaxPageBytes || p.Bytes%rowAlign != 0 {
		return pageSumErr("Bytes", p.Bytes, "a multiple of 16 from 16 to 2^30", ErrShape)
	}
	if p.Out%8 != 0 {
		return pageSumErr("Out", int64(p.Out), "a multiple of 8", ErrAlign)
	}

	for _, page := range p.Pages {
		if page%rowAlign != 0 {
			return pageSumErr("Pages", int64(min(page, math.MaxInt64)), "multiples of 16", ErrAlign)
		}
	}
	return nil
}

// Spans lists the pages and Out.
func (p *PageSum) Spans(yield func(Span) bool) {
	if len(p.Pages) == 0 || !yield(Span{p.Out, int64(len(p.Pages)) * 8, true}) {
		return
	}
	for _, page := range p.Pages {
		if !yield(Span{page, p.Bytes, false}) {
			return
		}
	}
}

func pageSumErr(arg string, got int64, want string, class error) error {
	return &ArgError{Op: PageSumKernel, Arg: arg, Got: got, Want: want, Err: class}
}
