package idpclient

import (
	"fmt"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/usertext"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

// secrets opens what the audience of the proxies holds; seal.Member is one.
type secrets interface {
	Open(s *keyring.Snapshot, group, name string) ([]byte, error)
}

// secretOf opens a provider's client secret; empty if it has none.
func (c *Client) secretOf(view *state.View, p *Provider) (string, error) {
	secret, err := c.OpenSecret(view, p.OIDC.ClientSecret)
	if err != nil {
		return "", fmt.Errorf("provider %s: client secret %w", p.Name, err)
	}
	return secret, nil
}

// OpenSecret decrypts the secret that ref names; empty if it names none.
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
