package bucket

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"sync"
	"sync/atomic"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	awshttp "github.com/aws/aws-sdk-go-v2/aws/transport/http"
	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/smithy-go/logging"
	"github.com/aws/smithy-go/middleware"
	smithyhttp "github.com/aws/smithy-go/transport/http"

	"github.com/kvtier/kvtier/paging"
)

const (
	defaultRegion      = "us-east-1" // its endpoint names the region of any bucket
	maxIdleConnections = 256

	// responseTimeout ends a hung request for credentials, which the SDK detaches from its caller's context.
	responseTimeout = time.Minute

	minReloadInterval = time.Second
	maxAdjustments    = 3 // within one attempt
)

// s3Client is the SDK's client, with the settings that it adjusts when the store rejects a request. It is safe
// for concurrent use.
type s3Client struct {
	api          *s3.Client
	isStyleFixed bool // by the URL

	settings  atomic.Pointer[s3Settings]
	adjusting sync.Mutex // held while settings is replaced
}

// s3Settings is immutable.
type s3Settings struct {
	credentials aws.CredentialsProvider
	http        s3.HTTPClient // holds the CA bundle
	reloadedAt  time.Time

	region       string
	usePathStyle bool
	sendMD5      bool
}

func (s *s3Settings) apply(o *s3.Options) {
	o.Credentials, o.HTTPClient = s.credentials, s.http
	o.Region, o.UsePathStyle = s.region, s.usePathStyle
}

// newS3Client configures a client from a URL's options and the standard AWS settings.
//
//nolint:contextcheck // it makes no request
func newS3Client(options url.Values) (*s3Client, error) {
	style := options.Get("addressing-style")
	if style != "" && style != "path" && style != "virtual" {
		return nil, fmt.Errorf("addressing-style is %q, want path or virtual: %w", style, paging.ErrInvalid)
	}
	cfg, err := loadAWSConfig(context.Background(), options.Get("region"))
	if err != nil {
		return nil, fmt.Errorf("read the AWS configuration: %w: %w", err, paging.ErrInvalid)
	}

	api := s3.NewFromConfig(cfg, func(o *s3.Options) {
		if endpoint := options.Get("endpoint"); endpoint != "" {
			o.BaseEndpoint = &endpoint
		}
		o.Retryer, o.RetryMaxAttempts = aws.NopRetryer{}, 0 // see Retry

		// Many servers lack these features, or store their framing as data. Objects carry their own checksums.
		if !hasChecksumSetting(cfg) {
			o.RequestChecksumCalculation = aws.RequestChecksumCalculationWhenRequired
		}
		o.ResponseChecksumValidation = aws.ResponseChecksumValidationWhenRequired
		o.ContinueHeaderThresholdBytes = -1
		o.APIOptions = append(o.APIOptions, omitSDKExtras)
	})

	resolved := api.Options()
	if resolved.BaseEndpoint != nil {
		u, err := url.Parse(*resolved.BaseEndpoint)
		if err != nil || (u.Scheme != "http" && u.Scheme != "https") || u.Host == "" || u.User != nil {
			return nil, fmt.Errorf("endpoint is not http://host:port or https://host:port: %w", paging.ErrInvalid)
		}
	}

	c := &s3Client{api: api, isStyleFixed: style != ""}
	c.settings.Store(&s3Settings{
		credentials:  cfg.Credentials,
		http:         resolved.HTTPClient,
		region:       resolved.Region,
		usePathStyle: style == "path" || (style == "" && resolved.BaseEndpoint != nil),
	})
	return c, nil
}

// loadAWSConfig reads the environment, the profiles and the CA bundle. region may be empty.
func loadAWSConfig(ctx context.Context, region string) (aws.Config, error) {
	client := awshttp.NewBuildableClient().WithTransportOptions(func(t *http.Transport) {
		t.MaxIdleConns, t.MaxIdleConnsPerHost = maxIdleConnections, maxIdleConnections
		t.ResponseHeaderTimeout = responseTimeout
		t.DisableCompression = true

		// HTTP/2 would put all reads on one connection, and repeat a stalled request on the same one.
		t.Protocols = new(http.Protocols)
		t.Protocols.SetHTTP1(true)
		t.TLSClientConfig.NextProtos = nil
	})
	return config.LoadDefaultConfig(ctx, config.WithRegion(region), config.WithDefaultRegion(defaultRegion),
		config.WithHTTPClient(client), config.WithLogger(logging.Nop{}))
}

// hasChecksumSetting reports whether the operator has set request_checksum_calculation.
func hasChecksumSetting(cfg aws.Config) bool {
	var setting aws.RequestChecksumCalculation
	for _, source := range cfg.ConfigSources {
		switch source := source.(type) {
		case config.EnvConfig:
			setting = cmp.Or(setting, source.RequestChecksumCalculation)
		case config.SharedConfig:
			setting = cmp.Or(setting, source.RequestChecksumCalculation)
		}
	}
	return setting != aws.RequestChecksumCalculationUnset
}

// omitSDKExtras removes what the Go SDK signs but the AWS CLI does not. Proxies and Google Cloud Storage rewrite
// or drop it, which breaks the signature.
func omitSDKExtras(stack *middleware.Stack) error {
	omit := func(
		ctx context.Context, in middleware.FinalizeInput, next middleware.FinalizeHandler,
	) (middleware.FinalizeOutput, middleware.Metadata, error) {
		if r, ok := in.Request.(*smithyhttp.Request); ok {
			for _, header := range []string{"Accept-Encoding", "Amz-Sdk-Invocation-Id", "Amz-Sdk-Request"} {
				r.Header.Del(header)
			}
			query := r.URL.Query()
			query.Del("x-id")
			r.URL.RawQuery = query.Encode()
		}
		return next.HandleFinalize(ctx, in)
	}
	return stack.Finalize.Insert(middleware.FinalizeMiddlewareFunc("OmitSDKExtras", omit), "Signing", middleware.Before)
}

// attempt makes a request, and repeats it at once if its error leads to other settings.
func (c *s3Client) attempt(ctx context.Context, request func(*s3Settings) error) error {
	for adjustments := 0; ; adjustments++ {
		settings := c.settings.Load()
		_, err := settings.credentials.Retrieve(ctx) // cached
		if err != nil {
			err = fmt.Errorf("%w: %w", errNoCredentials, err)
		} else {
			err = request(settings)
		}

		if err == nil || ctx.Err() != nil || adjustments == maxAdjustments || !c.adjust(ctx, settings, err) {
			return err
		}

		// Looking for credentials that do not exist takes seconds, so only the next request does it again.
		if errors.Is(err, errNoCredentials) {
			return err
		}
	}
}

// adjust changes the settings as an error suggests, and reports whether they now differ from those used.
func (c *s3Client) adjust(ctx context.Context, used *s3Settings, err error) bool {
	c.adjusting.Lock()
	defer c.adjusting.Unlock()

	next, r := *c.settings.Load(), replyOf(err)
	_, isUntrusted := errors.AsType[*tls.CertificateVerificationError](err)
	switch region := r.bucketRegion(); {
	case region != "" && region != used.region:
		next.region = region
	case r.wantsVirtualHost() && used.usePathStyle && !c.isStyleFixed:
		next.usePathStyle = false
	case r.wantsMD5() && !used.sendMD5:
		next.sendMD5 = true
	case !isUntrusted && !r.rejectsKey() && !r.isDenied() && !errors.Is(err, errNoCredentials):
		return false
	case time.Since(next.reloadedAt) < minReloadInterval:
		return next.reloadedAt.After(used.reloadedAt)
	default:
		// A file that is being rewritten may not parse. The next rejection reads it again.
		next.reloadedAt = time.Now()
		if cfg, err := loadAWSConfig(ctx, c.api.Options().Region); err == nil {
			next.credentials = cfg.Credentials
			if isUntrusted {
				next.http = cfg.HTTPClient
			}
		}
	}
	c.settings.Store(&next)
	return true
}
