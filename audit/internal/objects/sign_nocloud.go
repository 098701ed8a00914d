//go:build nocloud

package objects

import "github.com/iapmesh/iapmesh/internal/fault"

func newSigner(BucketConfig) (signer, error) {
	return nil, fault.New(fault.Invalid, "this iapmesh was built without object storage: install the build "+
		"with cloud services")
}
