package bucket

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
	"github.com/minio/minio-go/v7/pkg/encrypt"

	"github.com/kvtier/kvtier/paging"
)

const (
	credentialsTimeout = 5 * time.Second
	maxIdleConnections = 256
)

// s3Options are the query parameters of an s3 URL.
var s3Options = []string{"endpoint", "region", "sse", "kms-key"}

// s3 is a Bucket on a server that speaks the S3 protocol.
type s3 struct {
	client     *minio.Core
	bucket     string
	prefix     string // empty, or ends with a slash
	encryption encrypt.ServerSide
}

func openS3(u *url.URL) (_ *s3, err error) {
	options, err := url.ParseQuery(u.RawQuery)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", err, paging.ErrInvalid)
	}
	for key := range options {
		if !slices.Contains(s3Options, key) {
			return nil, fmt.Errorf("unknown option %q, want one of %q: %w", key, s3Options, paging.ErrInvalid)
		}
	}

	b := &s3{bucket: u.Host}
	if prefix := strings.Trim(u.Path, "/"); prefix != "" {
		if path.Clean("/"+prefix) != "/"+prefix {
			return nil, fmt.Errorf("prefix %q has an empty or dotted element: %w", prefix, paging.ErrInvalid)
		}
		b.prefix = prefix + "/"
	}

	switch sse, key := options.Get("sse"), options.Get("kms-key"); {
	case sse == "aws:kms":
		if b.encryption, err = encrypt.NewSSEKMS(key, nil); err != nil {
			return nil, fmt.Errorf("%w: %w", err, paging.ErrInvalid)
		}
	case sse == "AES256" && key == "":
		b.encryption = encrypt.NewSSE()
	case sse != "" || key != "":
		return nil, fmt.Errorf("want sse=AES256, or sse=aws:kms with an optional kms-key: %w", paging.ErrInvalid)
	}

	b.client, err = newS3Client(options)
	return b, err
}

// newS3Client configures a client from a URL's options and the standard AWS environment.
//
//nolint:contextcheck // it makes no request
func newS3Client(options url.Values) (*minio.Core, error) {
	endpoint, err := url.Parse(cmp.Or(options.Get("endpoint"), os.Getenv("AWS_ENDPOINT_URL_S3"),
		os.Getenv("AWS_ENDPOINT_URL"), "https://s3.amazonaws.com"))
	if err != nil || (endpoint.Scheme != "http" && endpoint.Scheme != "https") ||
		endpoint.User != nil || strings.Trim(endpoint.Path, "/") != "" {
		return nil, fmt.Errorf("endpoint is not http://host:port or https://host:port: %w", paging.ErrInvalid)
	}

	secure := endpoint.Scheme == "https"
	transport, err := minio.DefaultTransport(secure)
	if err != nil {
		return nil, err
	}
	transport.MaxIdleConnsPerHost = maxIdleConnections

	// This reads the environment and the profiles, but makes no request.
	awsConfig, err := config.LoadDefaultConfig(context.Background(), config.WithRegion(options.Get("region")))
	if err != nil {
		return nil, fmt.Errorf("read the AWS configuration: %w: %w", err, paging.ErrInvalid)
	}

	client, err := minio.NewCore(endpoint.Host, &minio.Options{
		Creds:      credentials.New(awsCredentials{awsConfig.Credentials}),
		Secure:     secure,
		Transport:  transport,
		Region:     awsConfig.Region,
		MaxRetries: 1, // one attempt; the callers know how long a retry is useful
	})
	if err != nil {
		return nil, fmt.Errorf("%w: %w", err, paging.ErrInvalid)
	}
	return client, nil
}

// awsCredentials gives minio-go the credential chain of the AWS SDK.
type awsCredentials struct{ chain aws.CredentialsProvider }

// IsExpired is always true, because the chain has its own cache.
func (awsCredentials) IsExpired() bool { return true }

func (c awsCredentials) RetrieveWithCredContext(*credentials.CredContext) (credentials.Value, error) {
	return c.Retrieve()
}

func (c awsCredentials) Retrieve() (credentials.Value, error) {
	ctx, cancel := context.WithTimeout(context.Background(), credentialsTimeout)
	defer cancel()

	found, err := c.chain.Retrieve(ctx)
	if err != nil {
		return credentials.Value{}, fmt.Errorf("find AWS credentials: %w; set AWS_ACCESS_KEY_ID and "+
			"AWS_SECRET_ACCESS_KEY, a profile or a role: %w", err, paging.ErrDenied)
	}
	return credentials.Value{
		AccessKeyID:     found.AccessKeyID,
		SecretAccessKey: found.SecretAccessKey,
		SessionToken:    found.SessionToken,
		SignerType:      credentials.SignatureV4,
	}, nil
}

func (b *s3) Get(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	var options minio.GetObjectOptions
	if length > 0 {
		if err := options.SetRange(offset, offset+length-1); err != nil {
			return nil, err
		}
	}

	body, _, _, err := b.client.GetObject(ctx, b.bucket, b.prefix+name, options)
	switch {
	case err == nil:
		return body, nil
	case minio.ToErrorResponse(err).StatusCode == http.StatusRequestedRangeNotSatisfiable:
		return http.NoBody, nil
	}
	return nil, b.explain(err)
}

func (b *s3) Put(ctx context.Context, name string, data []byte) error {
	// The objects carry their own checksums, and signing the payload would halve the upload rate.
	options := minio.PutObjectOptions{ServerSideEncryption: b.encryption, DisableContentSha256: true}
	_, err := b.client.PutObject(ctx, b.bucket, b.prefix+name, bytes.NewReader(data), int64(len(data)), "", "", options)
	return b.explain(err)
}

func (b *s3) Delete(ctx context.Context, name string) error {
	return b.explain(b.client.RemoveObject(ctx, b.bucket, b.prefix+name, minio.RemoveObjectOptions{}))
}

func (b *s3) List(ctx context.Context, dir string, f func(Object) bool) error {
	options := minio.ListObjectsOptions{Prefix: b.prefix + dir, Recursive: true, FetchOwner: new(false)}
	for o := range b.client.ListObjectsIter(ctx, b.bucket, options) {
		if o.Err != nil {
			return b.explain(o.Err)
		}

		// Some tools show a folder by storing an empty object.
		name, isInside := strings.CutPrefix(o.Key, b.prefix)
		isFolder := strings.HasSuffix(o.Key, "/") && o.Size == 0
		if isInside && !isFolder && !f(Object{Name: name, Bytes: o.Size, Modified: o.LastModified}) {
			return nil
		}
	}
	return ctx.Err() // the iterator ends silently if ctx does
}

// explain adds the likely fix to an error, which may be nil.
func (b *s3) explain(err error) error {
	switch response := minio.ToErrorResponse(err); {
	case response.Code == minio.NoSuchKey:
		return paging.ErrNotFound
	case response.Code == minio.NoSuchBucket:
		return fmt.Errorf("bucket %q does not exist; create it, or correct the URL", b.bucket)
	case response.StatusCode == http.StatusForbidden || response.StatusCode == http.StatusUnauthorized:
		return fmt.Errorf("access to bucket %q is denied (%s); check the node's AWS credentials and their permissions",
			b.bucket, response.Code)
	}
	return err
}
