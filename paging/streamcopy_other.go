//go:build !amd64

package paging

// tryStreamCopy is only implemented for amd64.
func tryStreamCopy(_, _, _ []byte) (sum uint64, ok bool) { return 0, false }

func copyOut(dst, private []byte) { copy(dst, private) }
