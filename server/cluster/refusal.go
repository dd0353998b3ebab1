package cluster

import (
	"errors"

	"github.com/kvtier/kvtier/paging"
)

// refusalError is a paging.ErrRefused whose text is just the reason, which operators read.
type refusalError string

func (e refusalError) Error() string { return string(e) }
func (refusalError) Unwrap() error   { return paging.ErrRefused }

// decodeRefusal converts the error, if any, of a call that asks a peer to store blocks.
//
// On the wire, a refusal has the code of a bad layout. This node has registered the namespace, so its
// layout is valid, and that code can only mean that the peer does not take it.
func decodeRefusal(err error) error {
	if errors.Is(err, paging.ErrBadLayout) {
		return refusalError(err.Error())
	}
	return err
}
