package secretstore

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"net/http"

	"github.com/hashicorp/vault/api"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

// vaultField is the default name of the field that holds the key.
const vaultField = "key"

// vault stores the key in one field of a secret in a KV version 2 engine. If the token may read the secret,
// the other fields are preserved, and check-and-set rejects a write that races with another writer. A
// write-only token replaces the whole secret.
type vault struct{ Vault }

// Put implements Store.
func (v vault) Put(ctx context.Context, secret keyring.ProvisioningSecret) error {
	client, err := v.client()
	if err != nil {
		return fault.New(fault.Invalid, "vault: %w", err)
	}

	field := cmp.Or(v.Field, vaultField)
	kv := client.KVv2(v.Mount)
	data, options := map[string]any{}, []api.KVOption(nil)
	have, err := kv.Get(ctx, v.Path)
	readable := true
	switch {
	case errors.Is(err, api.ErrSecretNotFound):
		options = append(options, api.WithCheckAndSet(0))
	case status(err) == http.StatusForbidden:
		readable = false
	case err != nil:
		return v.failed(err)
	default:
		maps.Copy(data, have.Data)
		if data[field] == secret.String() {
			return nil // an earlier attempt already succeeded
		}
		if have.VersionMetadata != nil {
			options = append(options, api.WithCheckAndSet(have.VersionMetadata.Version))
		}
	}

	data[field] = secret.String()
	written, err := kv.Put(ctx, v.Path, data, options...)
	if err != nil {
		return v.failed(err)
	}

	if !readable || written.VersionMetadata == nil {
		return nil
	}
	stored, err := kv.GetVersion(ctx, v.Path, written.VersionMetadata.Version)
	if err == nil && stored.Data[field] != secret.String() {
		err = errReadBack
	}
	if err != nil {
		return v.failed(err)
	}
	return nil
}

// client returns a new Vault client on each call, because the token may have been renewed. Vault settings in
// the environment are overridden or ignored.
func (v vault) client() (*api.Client, error) {
	token, err := v.Token.Read()
	if err != nil {
		return nil, err
	}
	h, err := httpClient(v.CAFile)
	if err != nil {
		return nil, err
	}

	client, err := api.NewClient(&api.Config{Address: v.Address, HttpClient: h, MaxRetries: 2,
		DisableRedirects: true})
	if err != nil {
		return nil, err
	}

	client.SetToken(token)
	client.ClearNamespace()
	if v.Namespace != "" {
		client.SetNamespace(v.Namespace)
	}
	return client, nil
}

func (v vault) failed(err error) error {
	kind := fault.Unavailable
	if status(err) == http.StatusForbidden {
		kind = fault.Denied
	}
	return fault.New(kind, "vault %s/%s: %w", v.Mount, v.Path, err)
}

// status returns the HTTP status of a Vault error response, or 0 for any other error.
func status(err error) int {
	if refused, ok := errors.AsType[*api.ResponseError](err); ok {
		return refused.StatusCode
	}
	return 0
}
