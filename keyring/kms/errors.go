//go:build !nocloud

package kms

import (
	"context"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"net/http"
	"os"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/secretpath"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

const maxErrorText = 400

// classify converts a driver error into an error that has a fault kind and is safe to log. An error that is
// not known to be permanent, such as missing credentials, a missing network route or a timeout, is treated as
// temporary.
func (g *guard) classify(ctx context.Context, err error, hide []string) error {
	kind := fault.Unavailable
	if own, ok := errors.AsType[*fault.Error](err); ok {
		kind = own.Kind
	} else if k, ok := g.status(err); ok {
		kind = k
	}
	if errors.Is(ctx.Err(), context.DeadlineExceeded) {
		return fault.New(fault.Unavailable, "no response within %v: %s", g.timeout, scrub(err, g.secrets, hide))
	}
	return fault.New(kind, "%s", scrub(err, g.secrets, hide))
}

// scrub returns the error's message as a single truncated line with the given secrets removed. A service, or
// a proxy in front of it, may echo the request in its error.
func scrub(err error, secrets ...[]string) string {
	// Unwrap gocloud.dev's error type, which prefixes the driver's error with a code.
	var multi interface{ Unwrap() []error }
	if errors.As(err, &multi) {
		if inner := multi.Unwrap(); len(inner) > 0 && inner[0] != nil {
			err = inner[0]
		}
	}
	text := secretpath.FromSDK(err).Error()
	for _, list := range secrets {
		for _, s := range list {
			text = strings.ReplaceAll(text, s, "(withheld)")
		}
	}
	text = strings.ToValidUTF8(strings.Join(strings.Fields(text), " "), "?")
	text = phrase.Clip(text, maxErrorText)
	return text
}

// fromEnvironment returns the nonempty values of the named environment variables, from which an SDK reads its
// credentials.
func fromEnvironment(names ...string) []string {
	var out []string
	for _, name := range names {
		if value := strings.TrimSpace(os.Getenv(name)); value != "" {
			out = append(out, value)
		}
	}
	return out
}

// encodings returns the encodings of b that might appear in a request.
func encodings(b []byte) []string {
	return []string{
		string(b), hex.EncodeToString(b), strings.ToUpper(hex.EncodeToString(b)),
		base64.StdEncoding.EncodeToString(b), base64.RawStdEncoding.EncodeToString(b),
		base64.URLEncoding.EncodeToString(b), base64.RawURLEncoding.EncodeToString(b),
	}
}

// kindOfStatus maps an HTTP status code to a fault kind, which determines whether the call is retried.
func kindOfStatus(status int) fault.Kind {
	switch {
	case status == http.StatusUnauthorized, status == http.StatusForbidden:
		return fault.Denied
	case status == http.StatusNotFound:
		return fault.NotFound
	case status == http.StatusRequestTimeout, status == http.StatusTooManyRequests,
		status >= http.StatusInternalServerError, status < 400:
		return fault.Unavailable
	case status == 472, status == 473: // returned by a Vault standby node
		return fault.Unavailable
	}
	return fault.Invalid
}
