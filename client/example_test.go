package client_test

import (
	"context"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"

	"github.com/iapmesh/iapmesh/client"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func ExampleVerifier_Middleware() {
	verifier, err := client.NewVerifier(client.VerifierConfig{
		Issuer:   "https://auth.example.com",
		Audience: "wiki.example.com",
		JWKSURLs: []string{"https://wiki.example.com/.well-known/iapmesh/jwks.json"},
	})
	if err != nil {
		log.Fatal(err)
	}

	mux := http.NewServeMux()
	mux.HandleFunc("/healthz", func(http.ResponseWriter, *http.Request) {})
	mux.Handle("/", verifier.Middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		who, _ := client.IdentityFrom(r.Context())
		fmt.Fprintln(w, "Hello,", who.Email)
	})))

	// These requests did not come through the mesh, so they have no assertion.
	for _, path := range []string{"/healthz", "/pages"} {
		w := httptest.NewRecorder()
		mux.ServeHTTP(w, httptest.NewRequest(http.MethodGet, path, nil))
		fmt.Println(path, w.Code)
	}
	// Output:
	// /healthz 200
	// /pages 401
}

// This example needs a running mesh, such as the one that `iapmesh dev` starts.
func ExampleDial() {
	mesh, err := client.Dial("default")
	if err != nil {
		log.Fatal(err)
	}
	defer mesh.Close()

	status, err := mesh.Status(context.Background())
	if err != nil {
		log.Fatal(err)
	}
	for _, n := range status.GetNodes() {
		fmt.Println(n.GetNode().GetName(), "live:", n.GetLive(), "leader:", n.GetLeader())
	}
}

// This example needs a running mesh, such as the one that `iapmesh dev` starts.
func ExampleClient_Conn() {
	mesh, err := client.Dial("default")
	if err != nil {
		log.Fatal(err)
	}
	defer mesh.Close()

	keys := iapmeshv1.NewKeyServiceClient(mesh.Conn())
	resp, err := keys.ListKeys(context.Background(), &iapmeshv1.ListKeysRequest{})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(len(resp.GetKeys()), "provisioning keys")
}
