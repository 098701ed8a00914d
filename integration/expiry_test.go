package integration_test

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"testing"

	"google.golang.org/grpc"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func TestExpiringDeviceCAAndClientCertificateCauseWarnings(t *testing.T) {
	t.Parallel()
	mesh := nodetest.StartWithDevices(t, "eu-west")
	home := mesh.In("eu-west")
	home.RestartWithProbes()

	const year = 365 * certtest.Day
	configure := func(c certtest.Certificate) {
		must.Do(t, mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
			_, err := iapmeshv1.NewConfigServiceClient(conn).SetSecret(ctx,
				&iapmeshv1.SetSecretRequest{Name: "mtls", Value: []byte(c.PEM + c.KeyPEM)}, o...)
			return err
		}))
		mesh.Apply(home.DeviceSettings() + fmt.Sprintf("---\n{kind: DeviceAuthority, name: laptops, ca: %q}\n---\n"+
			"{kind: Route, name: api, hosts: [%s], path: /api, allow: [{anyone: true}], health: passive, "+
			"upstreams: [{url: %q, ca: %q, client_certificate: {secret: mtls}}]}", c.PEM, nodetest.EchoHost,
			mesh.Serve(http.NotFoundHandler()).URL, mesh.CertPEM()))
	}

	configure(certtest.New("old", year, certtest.Day))
	awaitWarnings(t, mesh, `certificate_expires DeviceAuthority/laptops: ca: the certificate "old" expires at`,
		`certificate_expires on eu-west-1, secret mtls (client_certificate of route api): the certificate "old"`)

	configure(certtest.New("new", certtest.Day, year))
	awaitWarnings(t, mesh)
}

func TestMismatchedTLSCertificateAndKeyFilesCauseWarning(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	home := mesh.In("eu-west")
	home.RestartWithProbes()
	files := home.Config().TLS.Certificates[0]
	matching := must.Get(os.ReadFile(files.CertFile))

	must.Do(t, os.WriteFile(files.CertFile, []byte(certtest.New("renewed", 0, 90*certtest.Day).PEM), 0o600))
	awaitWarnings(t, mesh, "restart on eu-west-1, a restart would probably fail: tls.certificates[0]: key "+
		files.KeyFile)

	must.Do(t, os.WriteFile(files.CertFile, matching, 0o600))
	awaitWarnings(t, mesh)
}
