package rpc

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
)

// TestSessionRangeTimeout checks that resolving a session range gets the request's timeout, but at
// least minRangeTimeout. Without a timeout, the call's deadline applies.
func TestSessionRangeTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		callCtx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		for timeout, want := range map[time.Duration]time.Duration{
			0:                     time.Minute,
			10 * time.Millisecond: minRangeTimeout,
			3 * time.Second:       3 * time.Second,
		} {
			ctx, cancel := chainFields{timeout: durationpb.New(timeout)}.rangeContext(callCtx)
			if deadline, _ := ctx.Deadline(); time.Until(deadline) != want {
				t.Errorf("request timeout %v: range timeout is %v, want %v", timeout, time.Until(deadline), want)
			}
			cancel()
		}
	})
}
