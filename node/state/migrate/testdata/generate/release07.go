package main

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"strconv"

	"google.golang.org/grpc/metadata"

	"github.com/iapmesh/iapmesh/client"
	"github.com/iapmesh/iapmesh/internal/rpc"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// since07 is true for the samples of 0.7 and later.
func (m *mesh) since07() bool { return must(strconv.Atoi(m.format)) >= 7 }

// useFeaturesOf07 stores the receipt of a call with a known request ID.
func (m *mesh) useFeaturesOf07() {
	m.cli("set secret obsolete --file client.txt")

	api := must(client.Dial(filepath.Join(m.dir, "admin.json")))
	defer api.Close()
	ctx := metadata.AppendToOutgoingContext(context.Background(),
		rpc.RequestIDHeader, "the-request-of-the-sample")
	must(iapmeshv1.NewConfigServiceClient(api.Conn()).DeleteSecret(ctx,
		&iapmeshv1.DeleteSecretRequest{Name: "obsolete"}))
}

// blockWithoutQuorum leaves a signed revocation and its source address on p1.
func (m *mesh) blockWithoutQuorum() {
	const notCommitted = 4

	address := fmt.Sprint("127.0.0.1:", ports["p1"])
	err := m.command("revoke user idp/pat --block --reason left --address", address).Run()
	if exit, ok := errors.AsType[*exec.ExitError](err); !ok || exit.ExitCode() != notCommitted {
		panic(fmt.Sprintf("revoke user: %v, want exit status %d", err, notCommitted))
	}
}
