package bucket

import (
	"cmp"
	"crypto/tls"
	"errors"
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws/retry"
	"github.com/aws/smithy-go"
	smithyhttp "github.com/aws/smithy-go/transport/http"

	"github.com/kvtier/kvtier/paging"
)

var errNoCredentials = errors.New("find AWS credentials")

// expectedRegion matches the message of AuthorizationHeaderMalformed.
var expectedRegion = regexp.MustCompile(`expecting '([\w-]+)'`)

// replyError is the store's answer to a failed request. Its status is 0 if there was none.
type replyError struct {
	status        int
	code, message string
	header        http.Header
}

// replyOf extracts the answer from an error, which may be nil.
func replyOf(err error) *replyError {
	if r, ok := errors.AsType[*replyError](err); ok {
		return r
	}

	r := new(replyError)
	if errors.Is(err, errNoCredentials) {
		return r // another service has answered
	}
	if e, ok := errors.AsType[*smithyhttp.ResponseError](err); ok && e.Response != nil && e.Response.Response != nil {
		r.status, r.header = e.Response.StatusCode, e.Response.Header
	}
	if e, ok := errors.AsType[smithy.APIError](err); ok {
		r.code, r.message = e.ErrorCode(), e.ErrorMessage()
	}
	return r
}

func (r *replyError) Error() string {
	text := fmt.Sprintf("HTTP %d %.64s", r.status, cmp.Or(r.code, http.StatusText(r.status)))
	if r.message != "" && r.message != r.code {
		text += fmt.Sprintf(": %.400s", r.message)
	}
	return strings.ToValidUTF8(text, "?")
}

func (r *replyError) hasCode(codes ...string) bool { return slices.Contains(codes, r.code) }

func (r *replyError) isDenied() bool { return r.status == http.StatusForbidden }

func (r *replyError) isUnsupported() bool {
	return r.status == http.StatusNotImplemented || r.status == http.StatusMethodNotAllowed ||
		r.hasCode("NotImplemented")
}

func (r *replyError) isThrottled() bool {
	_, isKnown := retry.DefaultThrottleErrorCodes[strings.TrimPrefix(r.code, "KMS.")]
	return isKnown || r.status == http.StatusTooManyRequests || r.status == http.StatusServiceUnavailable
}

func (r *replyError) isFull() bool {
	return r.status == http.StatusInsufficientStorage || strings.Contains(r.code, "QuotaExceeded")
}

func (r *replyError) isInterrupted() bool {
	return (r.status >= http.StatusInternalServerError && !r.isUnsupported()) ||
		r.status == http.StatusRequestTimeout || r.status == http.StatusConflict ||
		r.hasCode("RequestTimeout", "IncompleteBody", "BadDigest")
}

func (r *replyError) rejectsKey() bool {
	return r.status == http.StatusUnauthorized || r.hasCode("ExpiredToken", "ExpiredTokenException", "InvalidToken",
		"InvalidTokenId", "TokenRefreshRequired", "InvalidAccessKeyId", "InvalidSecurity", "SignatureDoesNotMatch")
}

func (r *replyError) wantsVirtualHost() bool {
	return r.hasCode("PathStyleRequestNotAllowed", "SecondLevelDomainForbidden", "PathStyleDomainForbidden")
}

// wantsMD5 is true of an upload to a bucket with Object Lock.
func (r *replyError) wantsMD5() bool {
	return r.hasCode("MissingContentMD5") || strings.Contains(strings.ToLower(r.message), "content-md5")
}

// bucketRegion returns the region that the store says the bucket is in, or "".
func (r *replyError) bucketRegion() string {
	if match := expectedRegion.FindStringSubmatch(r.message); match != nil {
		return match[1]
	}
	return r.header.Get("X-Amz-Bucket-Region")
}

// retryAfter parses the header, which holds seconds or a time on the store's clock.
func (r *replyError) retryAfter() time.Duration {
	value := r.header.Get("Retry-After")
	if seconds, err := strconv.ParseUint(value, 10, 32); err == nil {
		return time.Duration(seconds) * time.Second
	}

	until, _ := http.ParseTime(value) // long ago if it is malformed
	now, err := http.ParseTime(r.header.Get("Date"))
	if err != nil {
		now = time.Now()
	}
	return max(0, until.Sub(now))
}

// classify puts the error of a request in its class, and adds the likely fix. err may be nil.
func (b *s3Bucket) classify(err error) error {
	r := replyOf(err)
	_, isUntrusted := errors.AsType[*tls.CertificateVerificationError](err)
	_, isUnanswered := errors.AsType[*smithyhttp.RequestSendError](err)
	switch {
	case errors.Is(err, errNoCredentials):
		return fmt.Errorf("%w; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, a profile or a role", err)
	case isUntrusted:
		return fmt.Errorf("%w; check the endpoint, or set AWS_CA_BUNDLE to the store's CA certificate", err)
	case isUnanswered:
		return inClass(ErrInterrupted, err)
	case r.status == 0:
		return err
	case r.status < http.StatusMultipleChoices: // the body was cut short or garbled
		return inClass(ErrInterrupted, err)

	// Any other 404 may come from a proxy that has lost its backend.
	case r.hasCode("NoSuchKey"):
		return inClass(paging.ErrNotFound, r)
	case r.hasCode("NoSuchBucket"):
		return fmt.Errorf("bucket %q does not exist; create it, or correct the URL", b.bucket)
	case r.isFull():
		return inClass(paging.ErrNoSpace,
			fmt.Errorf("the bucket is full (%w); raise its quota, or lower object-store-size", r))
	case r.isThrottled():
		return &classifiedError{fmt.Errorf("the store is busy or down (%w)", r), ErrThrottled, r.retryAfter()}
	case r.isInterrupted():
		return inClass(ErrInterrupted, r)

	// The SDK signs the next request with the time of this reply.
	case r.hasCode("RequestTimeTooSkewed", "RequestExpired"):
		return inClass(ErrInterrupted, fmt.Errorf("%w; synchronize the clocks of this node and the store", r))
	case r.rejectsKey():
		return fmt.Errorf("the store rejects the key (%w); check the node's AWS credentials", r)
	case r.wantsVirtualHost():
		return fmt.Errorf("%w; give the URL addressing-style=virtual and an endpoint with a host name", r)
	case r.status < http.StatusBadRequest || r.hasCode("AuthorizationHeaderMalformed"):
		return fmt.Errorf("%w; check the region and the endpoint", r)

	case r.hasCode("InvalidObjectState"):
		return inClass(ErrObject, fmt.Errorf("the object is archived (%w); check the bucket's lifecycle rules", r))
	case strings.HasPrefix(r.code, "KMS."):
		return inClass(ErrObject, fmt.Errorf("%w; check the KMS key and its policy", r))
	case r.status == http.StatusRequestEntityTooLarge || r.hasCode("EntityTooLarge"):
		return inClass(ErrObject, fmt.Errorf("%w; raise the limit on uploads in the store or its proxy", r))
	case r.isDenied():
		return inClass(ErrObject, fmt.Errorf("access to bucket %q is denied (%w); check the node's AWS "+
			"credentials, their permissions and the bucket's policy", b.bucket, r))
	}
	return r
}
