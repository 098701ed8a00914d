package doctor_test

import (
	"context"
	"crypto/tls"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"syscall"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestProxiesCheckThatDeviceURLRequestsClientCertificate(t *testing.T) {
	t.Parallel()
	const covered = "example.com" // a host that the httptest certificate covers
	asks := func() *tls.Config { return &tls.Config{ClientAuth: tls.RequestClientCert} }
	for name, tc := range map[string]struct {
		host          string
		server        *tls.Config
		err           error
		result, cause string
	}{
		"listen.device":       {covered, asks(), nil, "OK", "it responds and requests"},
		"listen.proxy":        {covered, &tls.Config{}, nil, "FINDING", "it responds but does not request"},
		"another certificate": {"device.test", asks(), nil, "FINDING", "its certificate does not cover"},
		"closed":              {covered, nil, syscall.ECONNREFUSED, "FINDING", "it refuses"},
		"not in DNS":          {covered, nil, &net.DNSError{IsNotFound: true}, "FINDING", "the name does not resolve"},
		"silent":              {covered, nil, os.ErrDeadlineExceeded, "NOT_CHECKED", "the node cannot connect"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			server := httptest.NewUnstartedServer(http.NotFoundHandler())
			server.TLS = tc.server
			server.StartTLS()
			defer server.Close()

			w := newTestMesh(t, nil, "eu/px")
			w.view.Config.Settings.DeviceURL = "https://" + tc.host
			w.nodes["px"].Dial = func(ctx context.Context, network, address string) (net.Conn, error) {
				if tc.err != nil || address != tc.host+":443" {
					return nil, &net.OpError{Op: "dial", Err: tc.err}
				}
				return new(net.Dialer).DialContext(ctx, network, server.Listener.Addr().String())
			}

			check := func() []string {
				resp, err := w.nodes["px"].CheckNetwork(t.Context(), &iapmeshv1.CheckNetworkRequest{})
				must.Do(t, err)
				return formatChecks(t, resp.Checks)
			}

			want := tc.result + " dns device_url https://" + tc.host + " [] " + tc.cause
			if countWithPrefix(check(), want) > 0 {
				t.Error("the device URL was checked without a DeviceAuthority, want no check")
			}

			w.view.Config.DeviceCAs = make([]resource.DeviceCA, 1)
			wantChecks(t, check(), want)
		})
	}
}
