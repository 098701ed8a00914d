//go:build !nocloud

package secretstore

import (
	"context"
	"errors"
	"hash/crc32"
	"net/http"
	"strings"
	"time"

	secretmanager "cloud.google.com/go/secretmanager/apiv1"
	"cloud.google.com/go/secretmanager/apiv1/secretmanagerpb"
	"github.com/googleapis/gax-go/v2"
	"github.com/googleapis/gax-go/v2/apierror"
	"golang.org/x/oauth2"
	"golang.org/x/oauth2/google"
	"google.golang.org/api/option"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/secretpath"
	"github.com/iapmesh/iapmesh/keyring"
)

// gcp stores the key as the latest version of a secret in Google Secret Manager. An operator must create the
// secret, and its own settings determine what happens to old versions.
type gcp struct{ GCP }

// Put implements Store.
func (g gcp) Put(ctx context.Context, secret keyring.ProvisioningSecret) error {
	client, err := g.client(ctx)
	if err != nil {
		return fault.New(fault.Invalid, "gcp_secret_manager: %w", err)
	}
	defer func() { _ = client.Close() }() // it holds only idle connections

	// Adding a version is not idempotent, so first check whether an earlier attempt succeeded. With a
	// write-only role, the version is added again.
	if have, err := g.access(ctx, client, g.Secret+"/versions/latest"); err == nil && have == secret.String() {
		return nil
	}

	data := []byte(secret.String())
	sum := checksum(data)
	written, err := client.AddSecretVersion(ctx, &secretmanagerpb.AddSecretVersionRequest{
		Parent: g.Secret, Payload: &secretmanagerpb.SecretPayload{Data: data, DataCrc32C: &sum},
	}, quickRetry())
	if err != nil {
		return g.failed(err)
	}

	stored, err := g.access(ctx, client, written.Name)
	switch {
	case httpCode(err) == http.StatusForbidden: // a write-only role is fine
		return nil
	case err == nil && stored != secret.String():
		err = errReadBack
	}
	if err != nil {
		return g.failed(err)
	}
	return nil
}

func (g gcp) access(ctx context.Context, client *secretmanager.Client, version string) (string, error) {
	resp, err := client.AccessSecretVersion(ctx, &secretmanagerpb.AccessSecretVersionRequest{Name: version},
		quickRetry())
	if err != nil {
		return "", err
	}
	p := resp.GetPayload()
	if p.GetDataCrc32C() != checksum(p.GetData()) {
		return "", errReadBack
	}
	return string(p.GetData()), nil
}

// quickRetry returns a call option that retries transient server errors after short delays. Longer backoff is
// left to keyring/rotate.
func quickRetry() gax.CallOption {
	return gax.WithRetry(func() gax.Retryer {
		return gax.OnHTTPCodes(gax.Backoff{Initial: 200 * time.Millisecond, Max: 5 * time.Second, Multiplier: 3},
			http.StatusInternalServerError, http.StatusBadGateway, http.StatusServiceUnavailable,
			http.StatusTooManyRequests)
	})
}

// checksum returns the CRC-32C with which Google detects corruption in transit.
func checksum(data []byte) int64 {
	return int64(crc32.Checksum(data, crc32.MakeTable(crc32.Castagnoli)))
}

func (g gcp) client(ctx context.Context) (*secretmanager.Client, error) {
	found, err := google.FindDefaultCredentials(ctx, "https://www.googleapis.com/auth/cloud-platform")
	if err != nil {
		return nil, secretpath.FromSDK(err)
	}
	h, err := httpClient(g.CAFile)
	if err != nil {
		return nil, err
	}
	h.Transport = &oauth2.Transport{Source: found.TokenSource, Base: h.Transport}
	options := []option.ClientOption{option.WithHTTPClient(h)}
	if endpoint := g.endpoint(); endpoint != "" {
		options = append(options, option.WithEndpoint(endpoint))
	}
	return secretmanager.NewRESTClient(ctx, options...)
}

// endpoint returns the URL of Secret Manager, or "" for the SDK's default. That default is the global
// endpoint, which rejects regional secrets.
func (g gcp) endpoint() string {
	part := strings.Split(g.Secret, "/")
	if g.Endpoint != "" || len(part) != 6 || part[3] == "global" {
		return g.Endpoint
	}
	return "https://secretmanager." + part[3] + ".rep.googleapis.com"
}

func (g gcp) failed(err error) error {
	switch httpCode(err) {
	case http.StatusNotFound:
		return fault.New(fault.Invalid, "gcp_secret_manager %s: the secret does not exist: create it first",
			g.Secret)
	case http.StatusForbidden:
		return fault.New(fault.Denied, "gcp_secret_manager %s: %w", g.Secret, err)
	}
	return fault.New(fault.Unavailable, "gcp_secret_manager %s: %w", g.Secret, err)
}

// httpCode returns the HTTP status of a Google API error, or 0 for any other error.
func httpCode(err error) int {
	if refused, ok := errors.AsType[*apierror.APIError](err); ok {
		return refused.HTTPCode()
	}
	return 0
}
