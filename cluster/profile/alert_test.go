package profile

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"net/http/httptest"
	"strings"
	"testing"

	"google.golang.org/grpc/credentials"

	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestWriteReportsRejectedCertificate(t *testing.T) {
	t.Parallel()
	server := httptest.NewUnstartedServer(nil)
	server.EnableHTTP2 = true
	server.TLS = &tls.Config{ClientAuth: tls.RequestClientCert,
		VerifyConnection: func(tls.ConnectionState) error { return errors.New("revoked") }}
	server.StartTLS()
	defer server.Close()

	roots, address := x509.NewCertPool(), server.Listener.Addr().String()
	roots.AddCert(server.Certificate())
	raw := must.Get(net.Dial("tcp", address))
	defer raw.Close()

	conn, _, err := alertCredentials{credentials.NewTLS(&tls.Config{RootCAs: roots})}.ClientHandshake(t.Context(), address, raw)
	must.Do(t, err)
	for err == nil {
		_, err = conn.Write([]byte("request"))
	}
	if !strings.Contains(err.Error(), "tls: bad certificate") {
		t.Errorf("Write: got error %v, want the server's \"bad certificate\" alert", err)
	}
}
