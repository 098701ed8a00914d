package profile_test

import (
	"context"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestNoRequestReachesNodeBelowFloor(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	m.symbols.DescriptorResolver = new(protoregistry.Files)
	old := m.serve(leads)
	c := dial(t, m.profile(time.Now(), old.address))
	c.Changed = func(change profile.Change) { t.Errorf("the client reported the change %+v", change) }

	for name, call := range map[string]profile.Func{
		"read": func(ctx context.Context, conn grpc.ClientConnInterface, opts ...grpc.CallOption) error {
			_, err := iapmeshv1.NewClusterServiceClient(conn).GetStatus(ctx, &iapmeshv1.GetStatusRequest{}, opts...)
			return err
		},
		"stream": func(ctx context.Context, conn grpc.ClientConnInterface, opts ...grpc.CallOption) error {
			_, err := iapmeshv1.NewClusterServiceClient(conn).WatchStatus(ctx, &iapmeshv1.WatchStatusRequest{}, opts...)
			return err
		},
		"change": func(ctx context.Context, conn grpc.ClientConnInterface, opts ...grpc.CallOption) error {
			_, err := iapmeshv1.NewKeyServiceClient(conn).RotateKey(ctx, &iapmeshv1.RotateKeyRequest{}, opts...)
			return err
		},
	} {
		err := c.Call(t.Context(), call)
		if !fault.Is(err, fault.Denied) || !strings.Contains(err.Error(), "older than 0.8") || profile.OutcomeUnknown(err) {
			t.Errorf("%s: got error %v, want a certain refusal that names the floor", name, err)
		}
	}
	if asked := old.asked.Load(); asked != 0 {
		t.Errorf("the node received %d requests, want none", asked)
	}
}

func TestNodeWithClientProtocolNeedsNoLookup(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	m.protocols = []string{peer.ProtoClient}
	m.symbols.DescriptorResolver = new(protoregistry.Files) // a lookup would refuse the node
	current := m.serve(leads)

	if _, err := status(t.Context(), dial(t, m.profile(time.Now(), current.address))); err != nil {
		t.Errorf("GetStatus: %v", err)
	}
}
