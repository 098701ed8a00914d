package profile

import (
	"context"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	reflectionpb "google.golang.org/grpc/reflection/grpc_reflection_v1"
	"google.golang.org/grpc/status"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/feature"
)

// floorSymbol is a message that nodes have had since 0.7, and that their reflection service therefore finds.
const floorSymbol = "iapmesh.v1.Operation"

// floorCheck withholds calls from a node that is so old that it would ignore some of their fields and still
// report success. It is a credentials.PerRPCCredentials, because gRPC consults those after the handshake and
// before it sends a request.
type floorCheck struct {
	address string
	conn    *grpc.ClientConn
	passed  atomic.Bool
}

func (*floorCheck) RequireTransportSecurity() bool { return true }

// GetRequestMetadata returns no metadata, and an error if the node is too old.
func (f *floorCheck) GetRequestMetadata(ctx context.Context, _ ...string) (map[string]string, error) {
	call, _ := credentials.RequestInfoFromContext(ctx)
	handshake, _ := call.AuthInfo.(credentials.TLSInfo)
	if handshake.State.NegotiatedProtocol == peer.ProtoClient || f.passed.Load() ||
		call.Method == reflectionpb.ServerReflection_ServerReflectionInfo_FullMethodName {
		return nil, nil
	}

	answer, err := f.lookUpSymbol(ctx)
	if codes.Code(answer.GetErrorResponse().GetErrorCode()) == codes.NotFound {
		return nil, status.Errorf(codes.PermissionDenied, "the node at %s runs a release older than %s, which "+
			"would ignore parts of this program's requests, so none was sent: use the CLI or provider of the "+
			"mesh's release until the mesh is upgraded (see docs/upgrading.md)", f.address, feature.Floor)
	}

	// If the lookup has failed, so will the call, which then has the node's own explanation.
	f.passed.Store(err == nil)
	return nil, nil
}

func (f *floorCheck) lookUpSymbol(ctx context.Context) (*reflectionpb.ServerReflectionResponse, error) {
	ctx, cancel := context.WithCancel(context.WithValue(ctx, attemptsKey{}, nil)) // this is not an attempt
	defer cancel()

	stream, err := reflectionpb.NewServerReflectionClient(f.conn).ServerReflectionInfo(ctx)
	if err != nil {
		return nil, err
	}
	err = stream.Send(&reflectionpb.ServerReflectionRequest{
		MessageRequest: &reflectionpb.ServerReflectionRequest_FileContainingSymbol{
			FileContainingSymbol: floorSymbol,
		},
	})
	if err != nil {
		return nil, err
	}
	return stream.Recv()
}
