package client_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/iapmesh/iapmesh/client"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// This test is not parallel, because the example reads the environment and writes to the working directory.
func TestGenerateKeyExampleIssuesKey(t *testing.T) {
	tier.Long(t)
	mesh, dir := nodetest.Start(t, "eu-west"), t.TempDir()
	profile := filepath.Join(dir, "admin.json")
	must.Get(mesh.Profile().Save(profile))
	t.Setenv("IAPMESH_PROFILE", profile)
	t.Chdir(dir)

	ExampleGenerateKey()

	secret := must.Get(keyring.ParseSecret(strings.TrimSpace(string(must.Get(os.ReadFile("proxy.key"))))))
	c := must.Get(client.Dial(profile))
	defer c.Close()
	if want := keyring.Pin(must.Get(c.CA())); secret.Pin() != want {
		t.Errorf("the saved key pins %x, want the mesh's CA %x", secret.Pin(), want)
	}

	resp, err := iapmeshv1.NewKeyServiceClient(c.Conn()).GetKey(t.Context(), &iapmeshv1.GetKeyRequest{Key: secret.ID()})
	if err != nil || resp.Key.State != iapmeshv1.KeyState_KEY_STATE_ACTIVE {
		t.Errorf("GetKey for the saved key = %v, %v; want an active key", resp, err)
	}
}

func TestGenerateKeyRequiresCA(t *testing.T) {
	t.Parallel()
	if _, _, err := client.GenerateKey(nil); status.Code(err) != codes.InvalidArgument {
		t.Errorf("GenerateKey(nil): got error %v, want InvalidArgument", err)
	}
}
