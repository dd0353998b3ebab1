package workload

import (
	"fmt"
	"os"
	"reflect"
	"strings"
)

// SharedMappings tracks this process's read-only shared mappings, to prove that pages are read in
// place. The zero value is ready to use. It is not safe for concurrent use.
type SharedMappings struct {
	ranges []addressRange
}

type addressRange struct{ from, to uint64 }

// Contains reports whether b lies entirely within one read-only shared mapping.
func (s *SharedMappings) Contains(b []byte) (bool, error) {
	if len(b) == 0 {
		return false, nil
	}

	from := uint64(reflect.ValueOf(b).Pointer())
	if s.covers(from, from+uint64(len(b))) {
		return true, nil
	}

	// The mapping may be newer than the cached table.
	if err := s.reload(); err != nil {
		return false, err
	}
	return s.covers(from, from+uint64(len(b))), nil
}

func (s *SharedMappings) covers(from, to uint64) bool {
	for _, r := range s.ranges {
		if r.from <= from && to <= r.to {
			return true
		}
	}
	return false
}

// reload reads the read-only shared mappings from /proc/self/maps.
func (s *SharedMappings) reload() error {
	text, err := os.ReadFile("/proc/self/maps")
	if err != nil {
		return err
	}

	s.ranges = s.ranges[:0]
	for line := range strings.Lines(string(text)) {
		var r addressRange
		var perms string
		if _, err := fmt.Sscanf(line, "%x-%x %s", &r.from, &r.to, &perms); err != nil {
			return fmt.Errorf("/proc/self/maps: %q: %w", line, err)
		}
		if perms == "r--s" {
			s.ranges = append(s.ranges, r)
		}
	}
	return nil
}
