//go:build nocloud

// Package kms of a build without cloud services: it opens no key provider. A data directory is sealed by a
// key file there.
package kms

import (
	"context"
	"net/url"
	"time"

	"gocloud.dev/secrets"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Config is that of the other build.
type Config struct{ Timeout time.Duration }

// Openers returns openers that say what is missing, by the scheme of their URLs.
func Openers(Config) map[string]secrets.KeeperURLOpener {
	return map[string]secrets.KeeperURLOpener{"awskms": missing{}, "azurekeyvault": missing{}, "gcpkms": missing{},
		"hashivault": missing{}}
}

// RenewVaultToken does nothing, because this build cannot use Vault.
func RenewVaultToken(context.Context, Config) (left, lifetime time.Duration, err error) {
	return 0, 0, nil
}

type missing struct{}

// OpenKeeperURL implements secrets.KeeperURLOpener.
func (missing) OpenKeeperURL(_ context.Context, u *url.URL) (*secrets.Keeper, error) {
	return nil, fault.New(fault.Invalid, "this iapmesh was built without %s: install the build with cloud services",
		u.Scheme)
}
