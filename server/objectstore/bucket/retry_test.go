package bucket

import (
	"context"
	"errors"
	"io/fs"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sys/unix"
)

func TestRetryIsBounded(t *testing.T) {
	ofFile := func(errno unix.Errno) error { return classifyFileError(&fs.PathError{Err: errno}) }
	for name, c := range map[string]struct {
		err             error
		takes, deadline time.Duration
		least, most     int
	}{
		"throttled":           {ErrThrottled, 0, time.Hour, 18, 48},
		"until the deadline":  {ErrThrottled, 0, 150 * time.Millisecond, 3, 4},
		"with Retry-After":    {&classifiedError{ErrThrottled, ErrThrottled, 7 * time.Second}, 0, time.Hour, 4, 4},
		"absurd Retry-After":  {&classifiedError{ErrThrottled, ErrThrottled, 9 * time.Hour}, 0, time.Minute, 2, 2},
		"hung":                {ErrInterrupted, time.Hour, time.Hour, 3, 3},
		"slow but working":    {nil, 3 * AttemptTimeout / 2, time.Hour, 2, 2},
		"a stale NFS handle":  {ofFile(unix.ESTALE), 0, time.Hour, 7, 7},
		"one unreadable file": {ofFile(unix.EACCES), 0, time.Hour, 1, 1},
		"a full file system":  {ofFile(unix.ENOSPC), 0, time.Hour, 1, 1},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), c.deadline)
			defer cancel()

			attempts := 0
			err := Retry(ctx, AttemptTimeout, func(ctx context.Context) error {
				attempts++
				select {
				case <-time.After(c.takes):
					return c.err
				case <-ctx.Done():
					return ctx.Err()
				}
			})
			if !errors.Is(err, c.err) || attempts < c.least || attempts > c.most {
				t.Errorf("%s: %v after %d attempts, want %d to %d", name, err, attempts, c.least, c.most)
			}
		})
	}
}

func TestRetriesAreSpreadOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		totals := map[time.Duration]bool{}
		for range 10 {
			start := time.Now()
			_ = Retry(t.Context(), 0, func(context.Context) error { return ErrInterrupted })
			totals[time.Since(start)] = true
		}
		if len(totals) == 1 {
			t.Error("all clients retry in step")
		}
	})
}
