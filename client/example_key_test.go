package client_test

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/client"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// This example issues a key with which one proxy can join in the next hour. It needs a running mesh, such as
// the one that `iapmesh dev` starts.
func ExampleGenerateKey() {
	mesh, err := client.Dial("") // IAPMESH_PROFILE, or the default profile
	if err != nil {
		log.Fatal(err)
	}
	defer mesh.Close()

	// The key pins the mesh's CA, so that a joining node can authenticate the mesh.
	ca, err := mesh.CA()
	if err != nil {
		log.Fatal(err)
	}
	secret, public, err := client.GenerateKey(ca)
	if err != nil {
		log.Fatal(err)
	}

	// Save the secret first. The mesh never sees it, and a call that fails may still have issued the key.
	if err := os.WriteFile("proxy.key", []byte(secret+"\n"), 0o600); err != nil {
		log.Fatal(err)
	}

	keys := iapmeshv1.NewKeyServiceClient(mesh.Conn())
	resp, err := keys.IssueKey(context.Background(), &iapmeshv1.IssueKeyRequest{
		Name:      "new-proxy",
		PublicKey: public,
		Grants:    []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY},
		Ttl:       durationpb.New(time.Hour),
	})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("issued key %s: pass --join-key-file proxy.key to iapmesh run\n", resp.GetKey().GetId())
}
