package kubesecret

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/internal/token/jwks"
)

// Issuer specifies how to verify the tokens of the cluster's service accounts.
type Issuer struct {
	URL  string
	Keys []byte // a JSON Web Key Set; nil if the issuer publishes its keys
}

// Subject returns the sub claim in the tokens of a service account in the client's namespace.
func (c *Client) Subject(account string) string {
	return "system:serviceaccount:" + c.namespace + ":" + account
}

// Issuer returns the issuer of the client's own token, after verifying the token as an outside party would.
// public must be a client from fetch.NewClient.
//
// If the API server is the issuer, the result includes its keys, because unauthenticated clients may be
// unable to read them, and the same name resolves to different keys in another cluster. Any other issuer must
// publish its keys. Such an issuer belongs to a managed cluster, which rotates its keys without notice, so a
// copy would soon be stale.
func (c *Client) Issuer(ctx context.Context, public *http.Client) (Issuer, error) {
	var claims struct {
		Issuer string `json:"iss"`
	}
	signed, err := jose.ParseSignedCompact(c.token, jwks.Algorithms)
	if err != nil || json.Unmarshal(signed.UnsafePayloadWithoutVerification(), &claims) != nil {
		return Issuer{}, fault.New(fault.Invalid, "the service account token is not a signed JWT")
	}
	address := fetch.HTTPS(claims.Issuer)
	if address == nil {
		return Issuer{}, fault.New(fault.Invalid, "the cluster's issuer %.200q is not an https URL", claims.Issuer)
	}

	issuer := Issuer{URL: claims.Issuer}
	keys := jwks.New(jwks.Config{Client: public, Now: time.Now, Issuers: []string{issuer.URL},
		URL: strings.TrimSuffix(issuer.URL, "/") + "/.well-known/openid-configuration"})
	issuer.Keys, err = c.ownKeys(ctx, address.Hostname())
	if err != nil {
		return Issuer{}, fmt.Errorf("read the cluster's signing keys: %w", err)
	}
	if issuer.Keys != nil {
		set, err := jwks.Parse(issuer.Keys, false)
		if err != nil {
			return Issuer{}, fmt.Errorf("read the cluster's signing keys: %w", err)
		}
		keys = jwks.Fixed(set)
	}

	if _, _, err := keys.Verify(ctx, signed, jwks.Always); err != nil {
		return Issuer{}, fmt.Errorf("verify a token from %.200s: %w", issuer.URL, err)
	}
	return issuer, nil
}

// ownKeys returns the API server's key set, or nil if host is not a name of the API server.
func (c *Client) ownKeys(ctx context.Context, host string) ([]byte, error) {
	response, err := c.send(ctx, http.MethodGet, "/openid/v1/jwks", nil)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()

	inCluster := strings.HasPrefix(host+".", "kubernetes.default.svc.")
	if !inCluster && response.TLS.PeerCertificates[0].VerifyHostname(host) != nil {
		return nil, nil
	}
	if response.StatusCode != http.StatusOK {
		return nil, fault.New(fault.Unavailable, "the API server returned %s for /openid/v1/jwks",
			response.Status)
	}

	set, err := io.ReadAll(io.LimitReader(response.Body, maxResponse))
	if err != nil {
		return nil, fault.New(fault.Unavailable, "%w", err)
	}
	return set, nil
}
