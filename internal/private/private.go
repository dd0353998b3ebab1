// Package private keeps other local users out of a node's directories.
package private

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
)

// Restrict removes all permissions of the group and of others from a path, unless it does not exist. For a
// directory, that protects everything below it, whatever modes a library gives its files.
func Restrict(path string) error {
	const shared = 0o077
	info, err := os.Stat(path)
	if err == nil && info.Mode()&shared != 0 {
		err = os.Chmod(path, info.Mode()&^shared)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%w; make the node's user its owner, with mode 0700", err)
	}
	return nil
}
