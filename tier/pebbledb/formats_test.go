package pebbledb

import (
	"fmt"
	"testing"

	"github.com/kvtier/kvtier/internal/check/frozen"
)

func TestFrozenFormats(t *testing.T) {
	frozen.Text(t, "Pebble format", fmt.Sprint(uint64(format)))
}
