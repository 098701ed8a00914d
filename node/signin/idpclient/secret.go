package idpclient

import (
	"fmt"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/usertext"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

// secrets decrypts the secrets of the proxies' recipient group. seal.Member implements it.
type secrets interface {
	Open(s *keyring.Snapshot, group, name string) ([]byte, error)
}

// secretOf decrypts a provider's client secret. It returns "" if the provider has none.
func (c *Client) secretOf(view *state.View, p *Provider) (string, error) {
	secret, err := c.OpenSecret(view, p.OIDC.ClientSecret)
	if err != nil {
		return "", fmt.Errorf("provider %s: client secret %w", p.Name, err)
	}
	return secret, nil
}

// OpenSecret decrypts the secret that ref refers to. It returns "" if ref is empty.
func (c *Client) OpenSecret(view *state.View, ref resource.SecretRef) (string, error) {
	if ref.Secret == "" {
		return "", nil
	}
	secret, err := c.secrets.Open(view.Keyring, keyring.GroupProxies, keyring.UserSecret(ref.Secret))
	if err != nil {
		return "", fault.New(fault.Unavailable, "%s: %w", ref.Secret, err)
	}
	return usertext.SecretLine(secret), nil
}
