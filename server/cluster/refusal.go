package cluster

import (
	"errors"

	"github.com/kvtier/kvtier/paging"
)

// refusalError is a paging.ErrRefused whose text is just the reason, which operators read.
type refusalError string

func (e refusalError) Error() string { return string(e) }
func (refusalError) Unwrap() error   { return paging.ErrRefused }

// refuseBadLayout converts the error, if any, of registering a peer's namespace. The peer has registered the
// namespace itself, so its layout is valid, and a bad layout can only mean that the pages are too large for this node.
func refuseBadLayout(err error) error {
	if errors.Is(err, paging.ErrBadLayout) {
		return refusalError(err.Error())
	}
	return err
}
