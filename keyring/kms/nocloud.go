//go:build nocloud

// Package kms is a stub in builds with the nocloud tag. It cannot open any key provider, so data directories
// must be sealed with a key file.
package kms

import (
	"context"
	"net/url"
	"time"

	"gocloud.dev/secrets"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Config mirrors the Config type of the full build. It is ignored.
type Config struct{ Timeout time.Duration }

// Openers returns openers, keyed by URL scheme, that fail with an error explaining that this build has no
// cloud support.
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
