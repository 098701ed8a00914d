//go:build !nocloud

package kms

import (
	"context"
	"net/url"

	cloudkms "cloud.google.com/go/kms/apiv1"
	"gocloud.dev/secrets"
	"gocloud.dev/secrets/gcpkms"
	"google.golang.org/api/option"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// gcpOpener opens URLs of the form gcpkms://projects/P/locations/L/keyRings/R/cryptoKeys/K. It uses
// Application Default Credentials.
type gcpOpener struct{ Config }

// OpenKeeperURL implements secrets.KeeperURLOpener.
func (o gcpOpener) OpenKeeperURL(ctx context.Context, u *url.URL) (*secrets.Keeper, error) {
	// The token source keeps the context that it was created with, so the context is not canceled until the key
	// provider is closed or the timeout expires.
	ctx, cancel := context.WithTimeout(ctx, o.Timeout)
	client, err := cloudkms.NewKeyManagementClient(ctx,
		append(o.GCP, option.WithGRPCDialOption(grpc.WithDefaultCallOptions(
			grpc.MaxCallRecvMsgSize(maxResponse))))...)
	if err != nil {
		cancel()
		return nil, fault.New(fault.Unavailable, "%s", scrub(err)) // credentials are missing, but may appear later
	}

	provider, err := (&gcpkms.URLOpener{Client: client}).OpenKeeperURL(ctx, u)
	if err != nil {
		cancel()
		_ = client.Close() // the client has not connected yet
		return nil, fault.New(fault.Invalid, "%s", scrub(err))
	}

	g := &guard{inner: provider, timeout: o.Timeout, status: gcpStatus, close: func() error {
		defer cancel()
		return client.Close()
	}}
	return g.provider(), nil
}

func gcpStatus(err error) (fault.Kind, bool) {
	s, ok := status.FromError(err)
	if !ok {
		return 0, false
	}
	switch s.Code() {
	case codes.PermissionDenied, codes.Unauthenticated:
		return fault.Denied, true
	case codes.NotFound:
		return fault.NotFound, true
	// Cloud KMS returns FailedPrecondition for a disabled key.
	case codes.InvalidArgument, codes.FailedPrecondition, codes.OutOfRange, codes.Unimplemented:
		return fault.Invalid, true
	}
	return fault.Unavailable, true
}
