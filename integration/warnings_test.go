package integration_test

import (
	"context"
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/diag/warn"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// awaitWarnings waits until the mesh's status has exactly these warnings, in order. Each is written as its
// kind, a space, and a part of its text.
func awaitWarnings(t *testing.T, mesh *nodetest.Mesh, want ...string) {
	t.Helper()
	var got []*iapmeshv1.Warning
	defer func() {
		if t.Failed() {
			t.Logf("last warnings in the mesh's status: %v", got)
		}
	}()

	mesh.Eventually("the warnings are "+strings.Join(want, "; "), func() bool {
		status, err := mesh.TryStatus()
		got = status.GetWarnings()
		return err == nil && slices.EqualFunc(got, want, func(w *iapmeshv1.Warning, want string) bool {
			kind, text, _ := strings.Cut(want, " ")
			return warn.DefaultCode(w.Kind) == kind && strings.Contains(w.Text, text)
		})
	})
}

func TestDeadRegionCausesWarningsAndMetrics(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	awaitWarnings(t, mesh)

	dead := mesh.Follower(mesh.In("eu-west"))
	dead.Stop()
	mesh.OutlastSilence()
	awaitWarnings(t, mesh, "region_down region "+dead.Name+" is down", "node_down node "+dead.Name+"-1 in")
	for _, series := range []string{
		`iapmesh_warnings{kind="region_down",severity="critical",subject="` + dead.Name + `"} 1`,
		`iapmesh_warnings{kind="node_down",severity="warning",subject="` + dead.Name + `-1"} 1`,
	} {
		mesh.Eventually(series, func() bool { return strings.Contains(mesh.Leader().Metrics(), series) })
	}

	dead.Start()
	awaitWarnings(t, mesh)
}

func TestMissingOrExpiringHostCertificateCausesWarning(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	other := strings.Replace(mesh.Configuration(), nodetest.FinanceHost, "other.localhost", 1)
	mesh.Apply(other)
	awaitWarnings(t, mesh, "certificate_missing on eu-west-1, no certificate covers other.localhost: browsers get")
	mesh.Apply(strings.Replace(other, "jwks_max_age: 1s", "jwks_max_age: 1s\ntrusted_proxies: [192.0.2.0/24]", 1))
	awaitWarnings(t, mesh) // no warning, because a trusted load balancer presents its own certificates

	files := mesh.In("eu-west").Config().TLS.Certificates[0]
	mesh.Apply(mesh.Configuration())
	leaf := &x509.Certificate{NotBefore: time.Now().AddDate(0, 0, -87), NotAfter: time.Now().Add(72 * time.Hour),
		DNSNames: []string{nodetest.EchoHost, nodetest.FinanceHost, nodetest.SignInHost}}
	old, err := tls.LoadX509KeyPair(files.CertFile, files.KeyFile)
	if err != nil {
		t.Fatal(err)
	}

	cert := certtest.SelfSignedWithKey(leaf, old.PrivateKey.(crypto.Signer))
	must.Do(t, os.WriteFile(files.CertFile, []byte(cert.PEM), 0o600))
	awaitWarnings(t, mesh, "certificate_expires "+files.CertFile+") expires at ")
}

func TestWrongClientSecretCausesSignInWarning(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	setSecret := func(value string) {
		if err := mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
			_, err := iapmeshv1.NewConfigServiceClient(conn).SetSecret(ctx,
				&iapmeshv1.SetSecretRequest{Name: "dev-client", Value: []byte(value)}, o...)
			return err
		}); err != nil {
			t.Fatal(err)
		}
		mesh.Apply(mesh.Configuration()) // Apply waits until the node has the secret
	}

	setSecret("not the right one")
	for range 3 {
		_ = mesh.In("eu-west").TrySignIn("ana@example.com")
	}
	awaitWarnings(t, mesh, "sign_in with the client secret stored as dev-client (invalid_client)")

	setSecret(nodetest.ClientSecret)
	awaitWarnings(t, mesh)
}
