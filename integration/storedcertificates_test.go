package integration_test

import (
	"context"
	"crypto/tls"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/node"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// storeCertificate sets the secret apps, and waits for the rollout.
func storeCertificate(t *testing.T, mesh *nodetest.Mesh, pair certtest.Certificate) {
	t.Helper()
	var resp *iapmeshv1.SetSecretResponse
	must.Do(t, mesh.Try(func(ctx context.Context, c grpc.ClientConnInterface, o ...grpc.CallOption) (err error) {
		resp, err = iapmeshv1.NewConfigServiceClient(c).SetSecret(ctx,
			&iapmeshv1.SetSecretRequest{Name: "apps", Value: []byte(pair.WithKey())}, o...)
		return err
	}))
	mesh.AwaitRollout(resp.Rollout)
}

func withStoredCertificate(settings string) string {
	return strings.Replace(settings, "name: mesh\n", "name: mesh\ncertificates: [{secret: apps}]\n", 1)
}

// servedCertificate returns the common name of the certificate that a listener presents, or the error.
func servedCertificate(t *testing.T, address, host string) string {
	t.Helper()
	dialer := tls.Dialer{Config: &tls.Config{ServerName: host, InsecureSkipVerify: true}}
	conn, err := dialer.DialContext(t.Context(), "tcp", address)
	if err != nil {
		return err.Error()
	}
	defer conn.Close()
	return conn.(*tls.Conn).ConnectionState().PeerCertificates[0].Subject.CommonName
}

func TestProxyServesAndRenewsStoredCertificate(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	home, edge := mesh.In("eu-west"), mesh.AddNode("us-east", "proxy")
	device := nodetest.Addresses(t)()
	edge.Stop()
	edge.Configure(func(c *node.Config) { c.TLS, c.Listen.Device = node.TLS{}, device })
	edge.Start()
	edge.AwaitReady()
	edge.AwaitReport()

	wantServed := func(when, want string) {
		t.Helper()
		for _, address := range []string{edge.Config().Listen.Proxy, device} {
			if got := servedCertificate(t, address, nodetest.EchoHost); got != want {
				t.Errorf("%s, the listener %s serves the certificate %q, want %q", when, address, got, want)
			}
		}
	}
	hosts := []string{nodetest.EchoHost, nodetest.FinanceHost, nodetest.SignInHost}

	storeCertificate(t, mesh, certtest.Server("first", 89*certtest.Day, certtest.Day, hosts...))
	mesh.Apply(withStoredCertificate(mesh.Configuration()))
	wantServed("after the apply", "first")
	awaitWarnings(t, mesh, "certificate_expires (secret apps) expires at")
	mesh.Eventually("doctor names the secret", func() bool {
		return slices.ContainsFunc(diagnose(t, mesh), func(c *iapmeshv1.Check) bool {
			return strings.Contains(c.Cause, "(secret apps) expires at")
		})
	})

	renewed := certtest.Server("renewed", time.Hour, 90*certtest.Day, hosts...)
	storeCertificate(t, mesh, renewed)
	wantServed("after the renewal", "renewed")
	awaitWarnings(t, mesh)
	series := fmt.Sprintf("iapmesh_host_certificate_expiry_timestamp_seconds{host=%q} %g", nodetest.EchoHost,
		float64(renewed.NotAfter.Unix()))
	if !strings.Contains(edge.Metrics(), series) {
		t.Errorf("the proxy's metrics do not contain the series %s", series)
	}

	var list *iapmeshv1.ListCertificatesResponse
	must.Do(t, mesh.Try(func(ctx context.Context, c grpc.ClientConnInterface, o ...grpc.CallOption) (err error) {
		list, err = iapmeshv1.NewCertificateServiceClient(c).ListCertificates(ctx,
			&iapmeshv1.ListCertificatesRequest{}, o...)
		return err
	}))
	if got := list.Certificates; len(got) != 2 || !got[0].ExpiresAt.AsTime().Equal(renewed.NotAfter) {
		t.Errorf("certificates = %v, want the renewed certificate and the first proxy's file", got)
	}

	home.Stop()
	edge.Stop()
	edge.Start()
	edge.AwaitReady()
	wantServed("after a reboot without a leader", "renewed")
}

func TestExpiredStoredCertificateCausesWarningOnNodeWithConsole(t *testing.T) {
	t.Parallel()
	mesh := nodetest.StartWithConsole(t, "eu-west")
	storeCertificate(t, mesh, certtest.Server("stored", time.Hour, 10*time.Minute, "new.test"))
	mesh.Apply(withStoredCertificate(mesh.Configuration()))

	listen := mesh.In("eu-west").Config().Listen
	if got := servedCertificate(t, listen.Proxy, "new.test"); got != "stored" {
		t.Errorf("the proxy serves %q, want the stored certificate", got)
	}
	if got := servedCertificate(t, listen.Console, "new.test"); got == "stored" {
		t.Error("the console serves the stored certificate, want it used only by the proxy")
	}

	mesh.Drift(11 * time.Minute)
	awaitWarnings(t, mesh, "certificate_file secret apps: it expired at")
}
