//go:build e2e

package baseline

import (
	"bytes"
	"errors"
	"os/exec"
	"testing"
)

func TestRedisRoundTrip(t *testing.T) {
	r, err := StartRedis(t.Context(), t.TempDir(), 64<<20)
	if errors.Is(err, exec.ErrNotFound) {
		t.Skip("redis-server is not installed")
	}
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()

	var keys [][]byte
	var want []byte
	for i := range 10 {
		key := []byte{byte(i), '\r', '\n'}
		value := bytes.Repeat([]byte{byte(i), '\n', '$'}, 1000)
		if err := r.Set(key, value); err != nil {
			t.Fatal(err)
		}
		keys = append(keys, key)
		want = append(want, value...)
	}

	for _, depth := range []int{1, 3, 64} {
		got := make([]byte, len(want))
		if err := r.Get(keys, got, depth); err != nil || !bytes.Equal(got, want) {
			t.Errorf("depth %d: wrong values, %v", depth, err)
		}
	}

	if err := r.Get([][]byte{[]byte("absent")}, make([]byte, 10), 1); err == nil {
		t.Error("Get succeeded for a missing key")
	}
}
