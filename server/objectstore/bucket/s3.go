package bucket

import (
	"bufio"
	"bytes"
	"context"
	"crypto/md5"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"path"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	v4 "github.com/aws/aws-sdk-go-v2/aws/signer/v4"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"

	"github.com/kvtier/kvtier/paging"
)

const (
	// slowUploadRate, in bytes per second, extends AttemptTimeout for an upload.
	slowUploadRate = 1 << 20

	errorPagePeekBytes = 64
)

// s3Options are the query parameters of an s3 URL.
var s3Options = []string{"endpoint", "region", "addressing-style", "sse", "kms-key"}

// errorPage matches the start of an error that a store or a proxy sends with the status 200.
var errorPage = regexp.MustCompile(`(?i)^\s*<(\?xml |error[ >]|html[ >]|!doctype )`)

var errNotS3 = inClass(ErrInterrupted, errors.New("the reply has the status 200, but is an error page or empty"))

// s3Bucket is a Bucket on a server that speaks the S3 protocol.
type s3Bucket struct {
	client     *s3Client
	bucket     string
	prefix     string // empty, or ends with a slash
	encryption types.ServerSideEncryption
	kmsKey     *string

	ignoresRanges atomic.Bool
}

func openS3(u *url.URL) (_ *s3Bucket, err error) {
	options, err := url.ParseQuery(u.RawQuery)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", err, paging.ErrInvalid)
	}
	for key := range options {
		if !slices.Contains(s3Options, key) {
			return nil, fmt.Errorf("unknown option %q, want one of %q: %w", key, s3Options, paging.ErrInvalid)
		}
	}

	b := &s3Bucket{bucket: u.Host, encryption: types.ServerSideEncryption(options.Get("sse"))}
	if prefix := strings.Trim(u.Path, "/"); prefix != "" {
		if path.Clean("/"+prefix) != "/"+prefix {
			return nil, fmt.Errorf("prefix %q has an empty or dotted element: %w", prefix, paging.ErrInvalid)
		}
		b.prefix = prefix + "/"
	}

	switch sse, key := options.Get("sse"), options.Get("kms-key"); {
	case sse == "aws:kms" && key != "":
		b.kmsKey = &key
	case key != "" || !slices.Contains([]string{"", "AES256", "aws:kms"}, sse):
		return nil, fmt.Errorf("want sse=AES256, or sse=aws:kms with an optional kms-key: %w", paging.ErrInvalid)
	}

	b.client, err = newS3Client(options)
	return b, err
}

// do makes a request under the retry policy.
func (b *s3Bucket) do(ctx context.Context, timeout time.Duration, f func(context.Context, *s3Settings) error) error {
	return Retry(ctx, timeout, func(ctx context.Context) error {
		return b.classify(b.client.attempt(ctx, func(s *s3Settings) error { return f(ctx, s) }))
	})
}

// call is like do, for a method of the SDK that transfers little.
func call[In, Out any](
	ctx context.Context,
	b *s3Bucket,
	method func(context.Context, *In, ...func(*s3.Options)) (*Out, error),
	in *In,
) (out *Out, err error) {
	err = b.do(ctx, AttemptTimeout, func(ctx context.Context, s *s3Settings) (err error) {
		out, err = method(ctx, in, s.apply)
		return err
	})
	return out, err
}

func (b *s3Bucket) Get(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	in := &s3.GetObjectInput{Bucket: &b.bucket, Key: new(b.prefix + name)}
	if length > 0 {
		in.Range = new(fmt.Sprintf("bytes=%d-%d", offset, offset+length-1))
	}

	var out *s3.GetObjectOutput
	err := b.client.attempt(ctx, func(s *s3Settings) (err error) {
		out, err = b.client.api.GetObject(ctx, in, s.apply)
		return err
	})
	if replyOf(err).status == http.StatusRequestedRangeNotSatisfiable {
		return http.NoBody, nil
	} else if err != nil {
		return nil, b.classify(err)
	}

	body := &s3Body{source: out.Body, Closer: out.Body}
	if out.ContentRange != nil {
		err = body.expectRange(*out.ContentRange, offset, length)
	} else if err = body.cutRange(offset, length); err == nil && offset > 0 {
		b.ignoresRanges.Store(true)
	}
	if err != nil {
		_ = body.Close()
		return nil, err
	}
	return body, nil
}

// s3Body is the result of Get. It keeps a bad transfer from looking like a damaged object, which is deleted.
type s3Body struct {
	io.Closer
	source   io.Reader
	expected int64 // bytes that are known to follow
}

// expectRange prepares to read a reply that holds a range.
func (b *s3Body) expectRange(contentRange string, offset, length int64) error {
	var first, last int64
	size := offset + length // if the store sends an asterisk
	if n, _ := fmt.Sscanf(contentRange, "bytes %d-%d/%d", &first, &last, &size); n < 2 || first != offset {
		return fmt.Errorf("got the range %q for the offset %d: %w", contentRange, offset, ErrInterrupted)
	}
	b.expected = min(length, size-offset)
	return nil
}

// cutRange prepares to read from a reply that holds the whole object.
func (b *s3Body) cutRange(offset, length int64) error {
	buffered := bufio.NewReader(b.source)
	start, err := buffered.Peek(errorPagePeekBytes)
	if errorPage.Match(start) {
		return errNotS3
	}
	if err == nil || errors.Is(err, io.EOF) {
		_, err = buffered.Discard(int(offset))
	}
	if err != nil && !errors.Is(err, io.EOF) {
		return inClass(ErrInterrupted, err)
	}

	if b.source = buffered; length > 0 {
		b.source = io.LimitReader(buffered, length)
	}
	return nil
}

func (b *s3Body) Read(p []byte) (int, error) {
	n, err := b.source.Read(p)
	if b.expected -= int64(n); errors.Is(err, io.EOF) && b.expected > 0 {
		err = io.ErrUnexpectedEOF
	}
	if err != nil && !errors.Is(err, io.EOF) {
		err = inClass(ErrInterrupted, err)
	}
	return n, err
}

// Put can repeat an upload whose reply was lost, because it sends the same bytes without a condition.
func (b *s3Bucket) Put(ctx context.Context, name string, data []byte) error {
	timeout := AttemptTimeout + time.Duration(len(data)/slowUploadRate)*time.Second
	return b.do(ctx, timeout, func(ctx context.Context, s *s3Settings) error {
		in := &s3.PutObjectInput{
			Bucket: &b.bucket, Key: new(b.prefix + name), Body: bytes.NewReader(data),
			ServerSideEncryption: b.encryption, SSEKMSKeyId: b.kmsKey,
		}
		if s.sendMD5 {
			sum := md5.Sum(data)
			in.ContentMD5 = new(base64.StdEncoding.EncodeToString(sum[:]))
		}

		// The objects carry their own checksums, and signing the payload would halve the upload rate.
		unsigned := s3.WithAPIOptions(v4.SwapComputePayloadSHA256ForUnsignedPayloadMiddleware)
		_, err := b.client.api.PutObject(ctx, in, s.apply, unsigned)
		return err
	})
}

func (b *s3Bucket) Delete(ctx context.Context, name string) error {
	in := &s3.DeleteObjectInput{Bucket: &b.bucket, Key: new(b.prefix + name)}
	_, err := call(ctx, b, b.client.api.DeleteObject, in)
	if errors.Is(err, paging.ErrNotFound) { // some servers report it, unlike AWS
		return nil
	}
	return err
}

// listCursor is the position of a listing. A server that lacks ListObjectsV2 refuses it, or answers as if
// to ListObjects, without a token.
type listCursor struct {
	token, lastKey string
	usesV1, isDone bool
}

func (b *s3Bucket) List(ctx context.Context, dir string, f func(Object) bool) error {
	for at := (listCursor{}); !at.isDone; {
		var page []types.Object
		var next listCursor
		err := b.do(ctx, AttemptTimeout, func(ctx context.Context, s *s3Settings) (err error) {
			page, next, err = b.listPage(ctx, s, b.prefix+dir, at)
			return err
		})
		if err != nil {
			return err
		}
		if next == at {
			return errors.New("the store repeats a page of the listing")
		}
		at = next

		for _, o := range page {
			// Some tools show a folder by storing an empty object.
			key, size := aws.ToString(o.Key), aws.ToInt64(o.Size)
			name, isInside := strings.CutPrefix(key, b.prefix)
			isFolder := strings.HasSuffix(key, "/") && size == 0
			if isInside && !isFolder && !f(Object{Name: name, Bytes: size, Modified: aws.ToTime(o.LastModified)}) {
				return nil
			}
		}
	}
	return nil
}

// listPage requests the page at a cursor.
func (b *s3Bucket) listPage(
	ctx context.Context,
	s *s3Settings,
	prefix string,
	at listCursor,
) (page []types.Object, next listCursor, _ error) {
	var isTruncated *bool
	next = at
	if at.usesV1 {
		in := &s3.ListObjectsInput{Bucket: &b.bucket, Prefix: &prefix, Marker: &at.lastKey}
		out, err := b.client.api.ListObjects(ctx, in, s.apply)
		if err != nil {
			return nil, at, err
		}
		page, isTruncated = out.Contents, out.IsTruncated
	} else {
		in := &s3.ListObjectsV2Input{Bucket: &b.bucket, Prefix: &prefix}
		if at.token != "" {
			in.ContinuationToken = &at.token
		}
		out, err := b.client.api.ListObjectsV2(ctx, in, s.apply)
		if next.usesV1 = replyOf(err).isUnsupported(); next.usesV1 {
			return nil, next, nil
		} else if err != nil {
			return nil, at, err
		}
		page, isTruncated = out.Contents, out.IsTruncated
		next.token = aws.ToString(out.NextContinuationToken)
		next.usesV1 = next.token == ""
	}

	// The SDK takes any document for an empty listing, which would complete a purge.
	if isTruncated == nil {
		return nil, at, errNotS3
	}
	if next.isDone = !*isTruncated; len(page) > 0 {
		next.lastKey = aws.ToString(page[len(page)-1].Key)
	}
	return page, next, nil
}
