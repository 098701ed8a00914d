//go:build !nocloud

package kms

import (
	"context"
	"errors"
	"net/http"
	"net/url"
	"path"
	"strings"

	"github.com/aws/aws-sdk-go-v2/aws/retry"
	awskmsapi "github.com/aws/aws-sdk-go-v2/service/kms"
	"github.com/aws/smithy-go"
	"github.com/aws/smithy-go/logging"
	gcaws "gocloud.dev/aws"
	"gocloud.dev/secrets"
	"gocloud.dev/secrets/awskms"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// awsOpener opens URLs of the form awskms://KEY?region=REGION, where KEY is a key ID, an ARN
// (awskms:///arn:…) or alias/NAME. It accepts gocloud.dev's parameters, including endpoint and role. Each
// context_NAME=VALUE parameter is added to the encryption context. Credentials come from the SDK's default
// chain.
type awsOpener struct{ Config }

const awsContextPrefix = "context_"

// OpenKeeperURL implements secrets.KeeperURLOpener. It works like awskms.URLOpener, but uses a custom HTTP
// client and retry policy.
func (o awsOpener) OpenKeeperURL(ctx context.Context, u *url.URL) (*secrets.Keeper, error) {
	params := u.Query()
	opts := awskms.KeeperOptions{EncryptionContext: map[string]string{}}
	for name, values := range params {
		if len(values) != 1 {
			return nil, fault.New(fault.Invalid, "%s: specified %d times", name, len(values))
		}
		if key, ok := strings.CutPrefix(name, awsContextPrefix); ok {
			opts.EncryptionContext[key] = values[0]
			params.Del(name)
		}
	}

	cfg, err := gcaws.V2ConfigFromURLParams(ctx, params)
	if err != nil {
		return nil, fault.New(fault.Invalid, "%s", scrub(err))
	}
	if cfg.Region == "" {
		return nil, fault.New(fault.Invalid, "the region is missing: add ?region=REGION, or set AWS_REGION")
	}

	client, idle := o.client(ctx, nil)
	cfg.HTTPClient, cfg.Logger = client, logging.Nop{} // the default logger writes to stderr
	api := awskmsapi.NewFromConfig(cfg, func(opts *awskmsapi.Options) { opts.RetryMaxAttempts = 2 })

	keyID := strings.TrimPrefix(path.Join(u.Host, u.Path), "/")
	g := &guard{
		inner: awskms.OpenKeeper(api, keyID, &opts), timeout: o.Timeout, status: awsStatus, close: idle,
		secrets: fromEnvironment("AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"),
	}
	return g.provider(), nil
}

func awsStatus(err error) (fault.Kind, bool) {
	if api, ok := errors.AsType[smithy.APIError](err); ok {
		if _, throttled := retry.DefaultThrottleErrorCodes[api.ErrorCode()]; throttled {
			return fault.Unavailable, true
		}
		switch api.ErrorCode() { // AWS returns all of these with HTTP status 400.
		case "AccessDeniedException", "DisabledException", "ExpiredTokenException", "IncompleteSignature",
			"InvalidGrantTokenException",
			"InvalidSignatureException", "MissingAuthenticationTokenException", "OptInRequired",
			"UnrecognizedClientException":
			return fault.Denied, true
		case "NotFoundException":
			return fault.NotFound, true
		}
	}

	var answer interface{ HTTPStatusCode() int }
	if errors.As(err, &answer) && answer.HTTPStatusCode() != http.StatusOK && answer.HTTPStatusCode() != 0 {
		return kindOfStatus(answer.HTTPStatusCode()), true
	}
	return 0, false
}
