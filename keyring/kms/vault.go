//go:build !nocloud

package kms

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"net/url"
	"time"

	"github.com/hashicorp/vault/api"
	"gocloud.dev/secrets"
	"gocloud.dev/secrets/hashivault"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// vaultOpener opens URLs of the form hashivault://KEY[?engine=transit], where KEY names a key in Vault's
// transit engine. Like the Vault CLI, it takes the address and credentials from the environment: VAULT_ADDR
// (or VAULT_SERVER_URL), VAULT_TOKEN (or VAULT_SERVER_TOKEN), VAULT_CACERT, VAULT_NAMESPACE and so on.
type vaultOpener struct{ Config }

// OpenKeeperURL implements secrets.KeeperURLOpener.
func (o vaultOpener) OpenKeeperURL(ctx context.Context, u *url.URL) (*secrets.Keeper, error) {
	vault, g, err := o.connect(ctx)
	if err != nil {
		return nil, err
	}

	g.inner, err = (&hashivault.URLOpener{Client: vault}).OpenKeeperURL(ctx, u)
	if err != nil {
		return nil, fault.New(fault.Invalid, "%s", scrub(err, vaultSecrets()))
	}
	return g.provider(), nil
}

// connect returns a Vault client configured from the environment, and a guard whose driver is not set yet.
func (o vaultOpener) connect(ctx context.Context) (*api.Client, *guard, error) {
	config := api.DefaultConfig() // reads the environment
	if config.Error != nil {
		return nil, nil, fault.New(fault.Invalid, "%s", scrub(config.Error, vaultSecrets()))
	}

	addresses := fromEnvironment("VAULT_SERVER_URL", "VAULT_ADDR", "VAULT_AGENT_ADDR")
	if len(addresses) == 0 {
		return nil, nil, fault.New(fault.Invalid, "VAULT_ADDR is not set")
	}
	config.Address = addresses[0]

	// The driver does not pass a context to its requests, so the client has to enforce the timeout.
	config.Timeout, config.MaxRetries = o.Timeout, 0
	client, idle := o.client(ctx, config.HttpClient.Transport)
	config.HttpClient = &http.Client{Transport: client.Transport, CheckRedirect: client.CheckRedirect}

	vault, err := api.NewClient(config)
	if err != nil {
		return nil, nil, fault.New(fault.Invalid, "%s", scrub(err, vaultSecrets()))
	}

	if tokens := fromEnvironment("VAULT_SERVER_TOKEN", "VAULT_TOKEN"); len(tokens) > 0 {
		vault.SetToken(tokens[0])
	}
	return vault, &guard{timeout: o.Timeout, status: vaultStatus, close: idle, secrets: vaultSecrets()}, nil
}

// RenewVaultToken renews the token that hashivault:// uses, if the token is renewable. It returns the time
// until the token expires, and the token's full lifetime. lifetime is zero if there is no token, the token
// never expires, or Vault does not report a lifetime. If the lookup succeeds but the renewal fails, both
// durations are returned along with the error.
func RenewVaultToken(ctx context.Context, c Config) (left, lifetime time.Duration, err error) {
	if len(vaultSecrets()) == 0 {
		return 0, 0, nil // a Vault agent adds its own token, and renews it
	}

	c.Timeout = cmp.Or(c.Timeout, callTimeout)
	vault, g, err := vaultOpener{c}.connect(ctx)
	if err != nil {
		return 0, 0, err
	}
	defer func() { _ = g.close() }() // only closes idle connections

	// A Vault policy may allow renewal but not lookup, so continue if the lookup is denied.
	token, err := vault.Auth().Token().LookupSelfWithContext(ctx)
	if kind, _ := vaultStatus(err); err != nil && kind != fault.Denied {
		return 0, 0, g.classify(ctx, err, nil)
	}
	if token != nil {
		left, lifetime = seconds(token, "ttl"), cmp.Or(seconds(token, "period"), seconds(token, "creation_ttl"))
		if renewable, _ := token.Data["renewable"].(bool); !renewable {
			return left, lifetime, nil
		}
	}

	renewed, err := vault.Auth().Token().RenewSelfWithContext(ctx, 0)
	if err != nil {
		return left, lifetime, g.classify(ctx, err, nil)
	}
	if renewed == nil || renewed.Auth == nil {
		return left, lifetime, fault.New(fault.Unavailable, "its response cannot be decoded")
	}

	left = time.Duration(renewed.Auth.LeaseDuration) * time.Second
	return left, cmp.Or(lifetime, left), nil
}

// seconds returns the named field of a token lookup response as a duration, or zero if the field is missing.
func seconds(token *api.Secret, field string) time.Duration {
	number, _ := token.Data[field].(json.Number)
	n, _ := number.Int64()
	return time.Duration(n) * time.Second
}

func vaultSecrets() []string { return fromEnvironment("VAULT_SERVER_TOKEN", "VAULT_TOKEN") }

func vaultStatus(err error) (fault.Kind, bool) {
	if answer, ok := errors.AsType[*api.ResponseError](err); ok {
		return kindOfStatus(answer.StatusCode), true
	}
	return 0, false
}
