// Package bucket stores objects under one prefix of an S3 bucket, or in one directory. It needs no
// conditional writes, and makes no multipart uploads or batch deletes.
package bucket

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/url"
	"path/filepath"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// ErrPartialListing is an error of Bucket.List.
var ErrPartialListing = errors.New("a directory cannot be listed")

// Bucket holds objects. Their names are relative to the prefix, with slashes between the elements.
//
// Its methods are safe for concurrent use, and return promptly once ctx ends. Their errors have the classes in
// retry.go. All but Get apply Retry themselves, and List does so for each page.
type Bucket interface {
	// Get opens length bytes of an object, or all of it if length is 0. A reader that ends early returns
	// io.EOF if the object does, and another error if the transfer was cut. Get returns
	// paging.ErrNotFound if there is no such object. It makes one attempt: the caller wraps it in Retry,
	// together with the reading.
	Get(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error)
	// Put stores an object atomically. After an error it may still read data, and store the object.
	Put(ctx context.Context, name string, data []byte) error
	// Delete removes an object, if it exists.
	Delete(ctx context.Context, name string) error
	// List calls f, until that returns false, for each object below dir, which is empty or ends with a
	// slash. That includes what interrupted calls of Put have left; see CutUploadSuffix. It returns
	// ErrPartialListing if it has listed all but some unreadable subdirectories.
	List(ctx context.Context, dir string, f func(Object) bool) error

	// OldVersions returns nil only if the store is known to keep no copy of a deleted object.
	OldVersions(ctx context.Context) *Concern
	// Review returns the other settings of the store that conflict with needs.
	Review(ctx context.Context, needs Needs) []Concern
}

// Object is an entry of a listing.
type Object struct {
	Name     string
	Bytes    int64
	Modified time.Time
}

// Open returns the bucket at s3://bucket/prefix or file:///path. It makes no request.
func Open(location string) (Bucket, error) {
	// The errors leave out the URL, which may contain a password by mistake.
	u, err := url.Parse(location)
	switch {
	case err != nil || u.User != nil || u.Fragment != "":
	case u.Scheme == "s3" && u.Host != "":
		return openS3(u)
	case u.Scheme == "file" && u.Host == "" && filepath.IsAbs(u.Path) && u.RawQuery == "":
		return &directory{path: filepath.Clean(u.Path), calls: make(chan struct{}, maxDirectoryCalls)}, nil
	}
	return nil, fmt.Errorf("want s3://bucket/prefix or file:///path, without credentials: %w", paging.ErrInvalid)
}
