package atomicfile

import (
	"bytes"
	"encoding/json"
	"fmt"
	"hash/crc32"
	"os"

	"github.com/kvtier/kvtier/paging"
)

// checksumField starts the last field of a checksummed JSON object.
const checksumField = `,"checksum":`

// WriteJSON replaces path with v, which must encode as a non-empty JSON object. It adds a last
// field, "checksum", which holds the CRC-32C of the preceding bytes.
func WriteJSON(path string, v any) error {
	text, err := json.Marshal(v)
	if err != nil {
		return err
	}
	return WriteBytes(path, appendChecksum(bytes.TrimSuffix(text, []byte("}"))), true)
}

// ReadJSON verifies and decodes a file written by WriteJSON. It returns paging.ErrCorrupt if the
// file has changed since, and fs.ErrNotExist if it is missing.
func ReadJSON(path string, v any) error {
	text, err := os.ReadFile(path)
	if err != nil {
		return err
	}

	end := bytes.LastIndex(text, []byte(checksumField))
	if end < 0 || !bytes.Equal(text, appendChecksum(bytes.Clone(text[:end]))) {
		return fmt.Errorf("%s fails its checksum: %w", path, paging.ErrCorrupt)
	}
	if err := json.Unmarshal(text, v); err != nil {
		return fmt.Errorf("decode %s: %w: %w", path, err, paging.ErrIncompatible)
	}
	return nil
}

// appendChecksum completes a JSON object that lacks its closing brace.
func appendChecksum(fields []byte) []byte {
	sum := crc32.Checksum(fields, crc32.MakeTable(crc32.Castagnoli))
	return fmt.Appendf(fields, "%s\"%08x\"}\n", checksumField, sum)
}
