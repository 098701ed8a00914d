package compat_test

import (
	"context"
	"net"
	"os"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/internal/release/compat"
	"github.com/iapmesh/iapmesh/internal/testkit/must"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// releasedMethods returns the RPCs of release 0.1, keyed by SERVICE/METHOD. It reads them from a
// FileDescriptorSet of that release's proto files.
func releasedMethods(t *testing.T) map[string]protoreflect.MethodDescriptor {
	t.Helper()
	data, err := os.ReadFile("testdata/0.1/api.binpb")
	must.Do(t, err)
	set := &descriptorpb.FileDescriptorSet{}
	must.Do(t, proto.Unmarshal(data, set))
	set.File = append(set.File, protodesc.ToFileDescriptorProto(timestamppb.File_google_protobuf_timestamp_proto),
		protodesc.ToFileDescriptorProto(durationpb.File_google_protobuf_duration_proto))
	files, err := protodesc.NewFiles(set)
	must.Do(t, err)

	all := map[string]protoreflect.MethodDescriptor{}
	for file := range files.RangeFiles {
		for i := range file.Services().Len() {
			service := file.Services().Get(i)
			for j := range service.Methods().Len() {
				m := service.Methods().Get(j)
				all[string(service.Name()+"/"+m.Name())] = m
			}
		}
	}
	return all
}

// currentMethod returns the descriptor of SERVICE/METHOD in the current API, or nil if there is none.
func currentMethod(name string) protoreflect.MethodDescriptor {
	d, _ := protoregistry.GlobalFiles.FindDescriptorByName(
		protoreflect.FullName("iapmesh.v1." + strings.Replace(name, "/", ".", 1)))
	m, _ := d.(protoreflect.MethodDescriptor)
	return m
}

// sameOnTheWire reports whether each field of an old message still has the same number and type. New fields
// are allowed.
func sameOnTheWire(old, now protoreflect.MessageDescriptor) bool {
	for i := range old.Fields().Len() {
		a := old.Fields().Get(i)
		b := now.Fields().ByNumber(a.Number())
		if b == nil || a.Kind() != b.Kind() || a.Cardinality() != b.Cardinality() ||
			a.Message() != nil && !sameOnTheWire(a.Message(), b.Message()) {
			return false
		}
	}
	return true
}

func TestEveryReleasedRPCExistsOrHasSuccessor(t *testing.T) {
	t.Parallel()
	released := releasedMethods(t)
	if len(released) != 71 {
		t.Fatalf("methods in the descriptor set of 0.1 = %d, want 71", len(released))
	}

	for _, r := range compat.RPCs() {
		old, now := released[r.Old], currentMethod(r.New+r.Instead)
		if old == nil || currentMethod(r.Old) != nil || now == nil {
			t.Errorf("row %+v: want an old method that only 0.1 has, and one successor that exists", r)
			continue
		}
		same := sameOnTheWire(old.Input(), now.Input()) && sameOnTheWire(old.Output(), now.Output()) &&
			old.IsStreamingServer() == now.IsStreamingServer()
		if same != (r.New != "") {
			t.Errorf("row %+v: messages are wire-compatible = %v, want true if and only if New is set", r, same)
		}
		delete(released, r.Old)
	}

	for name := range released {
		if currentMethod(name) == nil {
			t.Errorf("RPC %s of 0.1 no longer exists and has no row in compat.RPCs: add one", name)
		}
	}
}

func TestInterceptorsSeeSuccessorMethodName(t *testing.T) {
	t.Parallel()
	s := compat.Server{Server: grpc.NewServer(grpc.UnaryInterceptor(
		func(_ context.Context, _ any, info *grpc.UnaryServerInfo, _ grpc.UnaryHandler) (any, error) {
			return nil, status.Error(codes.PermissionDenied, info.FullMethod)
		}))}
	for _, desc := range []*grpc.ServiceDesc{&iapmeshv1.AdminService_ServiceDesc,
		&iapmeshv1.ClusterService_ServiceDesc, &iapmeshv1.ControlService_ServiceDesc,
		&iapmeshv1.EnrollService_ServiceDesc, &iapmeshv1.InternalKeyService_ServiceDesc,
		&iapmeshv1.MeshService_ServiceDesc, &iapmeshv1.NodeService_ServiceDesc,
		&iapmeshv1.RestorationService_ServiceDesc} {
		s.RegisterService(desc, nil)
	}

	l := bufconn.Listen(1 << 16)
	go func() { _ = s.Serve(l) }()
	defer s.Stop()
	conn, err := grpc.NewClient("passthrough:///test", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return l.DialContext(ctx) }))
	must.Do(t, err)
	defer conn.Close()

	for _, r := range compat.RPCs() {
		code, text := codes.PermissionDenied, "/iapmesh.v1."+r.New
		if r.New == "" {
			code, text = codes.Unimplemented, "call iapmesh.v1."+r.Instead
		}
		err := conn.Invoke(t.Context(), "/iapmesh.v1."+r.Old, &emptypb.Empty{}, &emptypb.Empty{})
		if status.Code(err) != code || !strings.HasSuffix(err.Error(), text) {
			t.Errorf("call of %s: got error %v, want %v ending in %q", r.Old, err, code, text)
		}
	}
}
