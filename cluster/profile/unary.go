package profile

import (
	"context"

	"google.golang.org/grpc"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// ServiceClient returns the gRPC client of type S, such as iapmeshv1.KeyServiceClient. This allows callers of
// [Unary] to specify only a method.
func ServiceClient[S any](conn grpc.ClientConnInterface) S {
	for _, c := range []any{
		iapmeshv1.NewAccessServiceClient(conn), iapmeshv1.NewAdminServiceClient(conn),
		iapmeshv1.NewAuditLossServiceClient(conn), iapmeshv1.NewClusterServiceClient(conn),
		iapmeshv1.NewCertificateServiceClient(conn),
		iapmeshv1.NewConfigHistoryServiceClient(conn),
		iapmeshv1.NewConfigServiceClient(conn), iapmeshv1.NewControlServiceClient(conn),
		iapmeshv1.NewHistoryServiceClient(conn), iapmeshv1.NewInternalKeyServiceClient(conn),
		iapmeshv1.NewKeyServiceClient(conn), iapmeshv1.NewLineageServiceClient(conn),
		iapmeshv1.NewNodeServiceClient(conn), iapmeshv1.NewRevocationServiceClient(conn),
		iapmeshv1.NewRotationServiceClient(conn), iapmeshv1.NewSessionServiceClient(conn),
		iapmeshv1.NewSnapshotServiceClient(conn), iapmeshv1.NewNodeRoleServiceClient(conn),
		iapmeshv1.NewMembershipServiceClient(conn), iapmeshv1.NewWebhookServiceClient(conn),
		iapmeshv1.NewRegionSecretServiceClient(conn),
		iapmeshv1.NewSSHServiceClient(conn), iapmeshv1.NewConnectionServiceClient(conn),
	} {
		if client, ok := c.(S); ok {
			return client
		}
	}
	panic("ServiceClient lacks a service")
}

// Unary calls a unary method on the leader and returns its response. A nil req is sent as an empty request.
func Unary[S, Req, Resp any](
	ctx context.Context, c *Client,
	method func(S, context.Context, *Req, ...grpc.CallOption) (Resp, error), req *Req,
) (resp Resp, err error) {
	if req == nil {
		req = new(Req)
	}
	err = c.Call(ctx, func(ctx context.Context, conn grpc.ClientConnInterface, opts ...grpc.CallOption) error {
		var err error
		resp, err = method(ServiceClient[S](conn), ctx, req, opts...)
		return err
	})
	return resp, err
}
