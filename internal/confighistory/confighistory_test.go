package confighistory_test

import (
	"errors"
	"net"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/iapmesh/iapmesh/internal/confighistory"
	"github.com/iapmesh/iapmesh/internal/testkit/must"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Reverse is tested against a real leader, in node/control.

func TestLeaderWithoutHistoryServiceReturnsErrUnsupported(t *testing.T) {
	t.Parallel()
	listener, server := must.Get(net.Listen("tcp", "127.0.0.1:0")), grpc.NewServer()
	go func() { _ = server.Serve(listener) }()
	defer server.Stop()

	plaintext := grpc.WithTransportCredentials(insecure.NewCredentials())
	conn := must.Get(grpc.NewClient(listener.Addr().String(), plaintext))
	defer conn.Close()
	leader, patient := iapmeshv1.NewConfigHistoryServiceClient(conn), grpc.WaitForReady(true)

	_, err := confighistory.List(leader, t.Context(), &iapmeshv1.ListConfigChangesRequest{}, patient)
	if !errors.Is(err, confighistory.ErrUnsupported) {
		t.Errorf("List: got error %v, want ErrUnsupported", err)
	}

	_, err = confighistory.Get(leader, t.Context(), &iapmeshv1.GetConfigChangeRequest{}, patient)
	if !errors.Is(err, confighistory.ErrUnsupported) {
		t.Errorf("Get: got error %v, want ErrUnsupported", err)
	}
}
