package auth

import (
	"errors"
	"fmt"
	"io/fs"
	"os"

	"github.com/kvtier/kvtier/internal/atomicfile"
	"github.com/kvtier/kvtier/paging"
)

// File is a path and the contents to write to it.
type File struct {
	Path  string
	Bytes []byte
}

// WriteFiles writes each file atomically with mode 0600, in order. List a key before its
// certificate, so that a reader that sees the certificate finds both. Unless replace is set, it
// writes nothing and returns fs.ErrExist if any file exists.
func WriteFiles(files []File, replace bool) error {
	if !replace {
		for _, f := range files {
			if _, err := os.Lstat(f.Path); err == nil {
				return fmt.Errorf("%s: %w", f.Path, fs.ErrExist)
			} else if !errors.Is(err, fs.ErrNotExist) {
				return err
			}
		}
	}

	for _, f := range files {
		if err := atomicfile.WriteBytes(f.Path, f.Bytes, replace); err != nil {
			return err
		}
	}
	return nil
}

// ReadAuthority loads a CA from its certificate and key files.
func ReadAuthority(certPath, keyPath string) (*Authority, error) {
	cert, err := readSmallFile(certPath)
	if err != nil {
		return nil, err
	}

	key, err := readSmallFile(keyPath)
	if err != nil {
		return nil, err
	}

	a, err := LoadAuthority(cert, key)
	if err != nil {
		return nil, fmt.Errorf("authority %s and %s: %w", certPath, keyPath, err)
	}
	return a, nil
}

// readSecret reads a file, or returns paging.ErrInvalid if its group can write it or other users
// have any access. The group may read it, because that is how Kubernetes gives a Secret to a pod
// that does not run as root.
func readSecret(path string) ([]byte, error) {
	info, err := os.Stat(path)
	if err != nil {
		return nil, err
	}
	if info.Mode().Perm()&0o027 != 0 {
		return nil, fmt.Errorf(
			"%s is accessible to other users (%v); run chmod 600 on it, or mount its Secret with defaultMode 0440: %w",
			path,
			info.Mode().Perm(),
			paging.ErrInvalid,
		)
	}
	return readSmallFile(path)
}
