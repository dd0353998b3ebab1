package workload

import (
	"testing"

	"github.com/kvtier/kvtier/paging/shm"
)

func TestSharedReadOnly(t *testing.T) {
	m, err := shm.CreateExtent("kvtier-test", 1<<20, shm.Options{NUMANode: -1})
	if err != nil {
		t.Fatal(err)
	}
	defer m.Close()

	ro, err := shm.MapReadOnly(m.FD(), m.Size())
	if err != nil {
		t.Fatal(err)
	}
	defer ro.Close()

	var maps SharedMappings
	for name, c := range map[string]struct {
		b    []byte
		want bool
	}{
		"mapped read-only": {ro.Bytes()[4096:8192], true},
		"mapped writable":  {m.Bytes()[4096:8192], false},
		"private":          {make([]byte, 4096), false},
		"empty":            {nil, false},
	} {
		if got, err := maps.Contains(c.b); err != nil || got != c.want {
			t.Errorf("%s: Contains = %v, %v; want %v", name, got, err, c.want)
		}
	}
}
