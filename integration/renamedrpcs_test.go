package integration_test

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	reflectionv1 "google.golang.org/grpc/reflection/grpc_reflection_v1"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/testkit/must"
	"github.com/iapmesh/iapmesh/node/nodetest"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// A client of release 0.1 calls RPCs by their old names. Package compat checks that the messages of a
// renamed RPC are the same on the wire.
func TestViewerCanCallRenamedRPCsByTheirOldNames(t *testing.T) {
	t.Parallel()

	mesh := nodetest.Start(t, "eu-west")
	_, key, err := ed25519.GenerateKey(rand.Reader)
	must.Do(t, err)
	csr, err := x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{}, key)
	must.Do(t, err)
	private, err := x509.MarshalPKCS8PrivateKey(key)
	must.Do(t, err)

	var issued *iapmeshv1.IssueAdminResponse
	must.Do(t, mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) (err error) {
		issued, err = iapmeshv1.NewAdminServiceClient(conn).IssueAdmin(ctx,
			&iapmeshv1.IssueAdminRequest{Name: "vi", Csr: csr, Role: iapmeshv1.AdminRole_ADMIN_ROLE_VIEWER}, o...)
		return err
	}))
	mesh.AwaitRollout(issued.Rollout)

	viewer := *mesh.Profile()
	viewer.Certificate = string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: issued.Certificate}))
	viewer.Key = string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: private}))
	client, err := viewer.Dial()
	must.Do(t, err)
	defer client.Close()
	client.Patience = nodetest.Patience

	call := func(name string, resp proto.Message) error {
		return client.Call(t.Context(),
			func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
				return conn.Invoke(ctx, "/iapmesh.v1."+name, &emptypb.Empty{}, resp, o...)
			})
	}

	groups := &iapmeshv1.ListRecipientGroupsResponse{}
	if err := call("CustodyService/ListAudiences", groups); err != nil || len(groups.RecipientGroups) == 0 {
		t.Errorf("ListAudiences (old name) = %v, %v; want the recipient groups", groups, err)
	}
	if err := call("ControlService/TransferLead", &emptypb.Empty{}); !fault.Is(err, fault.Denied) ||
		!strings.Contains(err.Error(), "operator") {
		t.Errorf("TransferLead (old name) by a viewer: got error %v, want Denied because it needs an operator", err)
	}
	if err := call("AdminService/WhoAmI", &emptypb.Empty{}); !strings.Contains(fmt.Sprint(err), "ListAdmins") {
		t.Errorf("WhoAmI (removed): got error %v, want one that names ListAdmins", err)
	}

	var listed []*reflectionv1.ServiceResponse
	must.Do(t, mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		stream, err := reflectionv1.NewServerReflectionClient(conn).ServerReflectionInfo(ctx, o...)
		if err != nil {
			return err
		}
		_ = stream.Send(&reflectionv1.ServerReflectionRequest{ // Recv returns any error from Send
			MessageRequest: &reflectionv1.ServerReflectionRequest_ListServices{}})
		resp, err := stream.Recv()
		listed = resp.GetListServicesResponse().GetService()
		return err
	}))
	if len(listed) == 0 || slices.ContainsFunc(listed,
		func(s *reflectionv1.ServiceResponse) bool { return strings.Contains(s.Name, "CustodyService") }) {
		t.Errorf("services listed by reflection = %v, want some, and not the old CustodyService", listed)
	}
}
