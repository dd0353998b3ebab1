package tracerecord

import (
	"slices"
	"strings"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// sizesOf returns the space that a layout's pages take. A span is the distance between two ends of a usable prefix.
func sizesOf(layout *paging.Layout, resumeData kvtierv1.ResumeData) *kvtierv1.TraceSizes {
	step := uint64(layout.PrefixStep())
	sizes := &kvtierv1.TraceSizes{Span: 1}

	// endBytes is what a hit needs at the end of its prefix.
	var endBytes, endSpans uint64
	for i := range layout.Parts {
		p := &layout.Parts[i]
		slotBytes := ceilDiv(p.PageBytes, paging.UnitBytes) * paging.UnitBytes
		blocksPerPage, lastBlocks := uint64(max(p.BlocksPerPage, 1)), uint64(p.LastBlocks)
		if lastBlocks == 0 {
			sizes.SpanBytes += slotBytes * step / blocksPerPage
		} else {
			endBytes += slotBytes * ceilDiv(lastBlocks, blocksPerPage)
			endSpans = max(endSpans, ceilDiv(lastBlocks, step))
		}
	}

	switch {
	case resumeData == kvtierv1.ResumeData_RESUME_DATA_STATES:
		sizes.Span, sizes.StateBytes = uint32(step), endBytes
	case endSpans > 0:
		// Windows of several lengths count as one, which is as long as the longest and as large as all.
		sizes.WindowSpans, sizes.WindowBytes = uint32(endSpans), ceilDiv(endBytes, endSpans)
	}
	return sizes
}

func ceilDiv(a, b uint64) uint64 { return (a + b - 1) / b }

// obstacleOf returns why the cache's behavior cannot be predicted from a request.
func obstacleOf(c *call) kvtierv1.TraceObstacle {
	layout := &c.ns.Layout
	isStorageBackend := strings.HasPrefix(layout.EngineLayout, "sglang-") &&
		!strings.Contains(layout.EngineLayout, "/linker/")
	hasWindows := slices.ContainsFunc(layout.Parts, func(p paging.Part) bool { return p.LastBlocks > 0 })
	hasKnownRules := c.resumeData == kvtierv1.ResumeData_RESUME_DATA_WINDOWS ||
		c.resumeData == kvtierv1.ResumeData_RESUME_DATA_STATES

	switch {
	case isStorageBackend:
		return kvtierv1.TraceObstacle_TRACE_OBSTACLE_PIECES
	case c.isExclusive:
		return kvtierv1.TraceObstacle_TRACE_OBSTACLE_EXCLUSIVE
	case hasWindows && (!hasKnownRules || layout.TrailingParts().IsEmpty()):
		return kvtierv1.TraceObstacle_TRACE_OBSTACLE_UNKNOWN_SAVES
	case c.first > 0:
		return kvtierv1.TraceObstacle_TRACE_OBSTACLE_NO_START
	}
	return kvtierv1.TraceObstacle_TRACE_OBSTACLE_UNSPECIFIED
}
