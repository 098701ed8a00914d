//go:build nocloud

package secretstore

import (
	"context"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

type aws struct{ AWS }

type gcp struct{ GCP }

// Put implements Store.
func (aws) Put(context.Context, keyring.ProvisioningSecret) error { return missing(KindAWS) }

// Put implements Store.
func (gcp) Put(context.Context, keyring.ProvisioningSecret) error { return missing(KindGCP) }

func missing(k Kind) error {
	return fault.New(fault.Invalid,
		"this iapmesh was built without %s: install the build with cloud services", k)
}
