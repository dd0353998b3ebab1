package harness

import (
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
)

// minSegmentBytes distinguishes segment files from the index files, which are left intact. That
// works as long as the data set is small enough for each index file to stay below this size.
const minSegmentBytes = 1 << 20

// FlipBits flips count random bits in the segment files under dir. It returns the number flipped,
// which is zero if there are no segments.
func FlipBits(dir string, count int, rng *rand.Rand) (int, error) {
	if count == 0 {
		return 0, nil
	}

	var files []string
	var sizes []int64
	err := filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		info, err := d.Info()
		if err == nil && d.Type().IsRegular() && info.Size() >= minSegmentBytes {
			files = append(files, path)
			sizes = append(sizes, info.Size())
		}
		return err
	})
	if err != nil || len(files) == 0 {
		return 0, err
	}

	// A bit may land in unused space, so not every flip corrupts a page.
	for range count {
		i := rng.IntN(len(files))
		if err := flipBit(files[i], rng.Int64N(sizes[i]*8)); err != nil {
			return 0, fmt.Errorf("corrupt %s: %w", files[i], err)
		}
	}
	return count, nil
}

func flipBit(file string, bit int64) error {
	f, err := os.OpenFile(file, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer f.Close()

	var b [1]byte
	if _, err := f.ReadAt(b[:], bit/8); err != nil {
		return err
	}

	b[0] ^= 1 << (bit % 8)
	_, err = f.WriteAt(b[:], bit/8)
	return err
}
