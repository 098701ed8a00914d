package doctor

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"net"
	"net/url"
	"syscall"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/wire/localhost"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// tryDeviceURL connects to device_url as a browser would to present its device certificate. It runs only on
// nodes where users sign in.
func (n *Node) tryDeviceURL(run context.Context, v *state.View, out *results) {
	if len(v.Config.DeviceCAs) == 0 || n.Dial == nil || len(n.Hosts.userHosts(v, true)) == 0 {
		return
	}
	if self := v.Keyring.Nodes[n.Hosts.NodeID]; self != nil && self.Addresses.DialOut {
		return
	}
	u, err := url.Parse(v.Config.Settings.DeviceURL)
	if err != nil {
		return // apply rejects an invalid URL
	}
	out.Go(func() {
		ctx, cancel := context.WithTimeout(run, answerWait)
		defer cancel()
		out.add(n.checkDeviceURL(ctx, u))
	})
}

func (n *Node) checkDeviceURL(ctx context.Context, u *url.URL) *iapmeshv1.Check {
	const (
		area   = health.AreaDNS
		repair = "set listen.device in the proxies' node.yaml, and point device_url at that listener with " +
			"TCP passthrough"
	)
	host := u.Hostname()
	object := health.About(diag.CheckDeviceURL, "device_url "+u.String(), diag.Host.Ref(host))
	unknown := func(cause string) *iapmeshv1.Check {
		return area.NotChecked(object, cause, "open it in a browser on a managed device")
	}

	address := host
	if localhost.IsName(host) { // browsers resolve .localhost without DNS
		address = "127.0.0.1"
	}

	conn, err := n.Dial(ctx, "tcp", net.JoinHostPort(address, cmp.Or(u.Port(), "443")))
	dns, _ := errors.AsType[*net.DNSError](err)
	switch {
	case dns != nil && dns.IsNotFound:
		return area.Finding(object, "the name does not resolve", repair)
	case errors.Is(err, syscall.ECONNREFUSED):
		return area.Finding(object, "it refuses connections", repair)
	case err != nil: // many networks cannot reach their own public address
		return unknown("the node cannot connect to it")
	}
	defer conn.Close()

	asked := false
	secure := tls.Client(conn, &tls.Config{ServerName: host,
		InsecureSkipVerify: true, //nolint:gosec // nothing is sent, and the node need not trust the CA of browsers
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			asked = true
			return &tls.Certificate{}, nil
		}})

	err = secure.HandshakeContext(ctx)
	switch {
	case errors.As(err, new(tls.RecordHeaderError)):
		return area.Finding(object, "a server responds without TLS", repair)
	case err != nil:
		return unknown("it accepts the connection but does not respond: " + causeOf(err))
	case !asked:
		return area.Finding(object, "it responds but does not request a client certificate: it may point to "+
			"listen.proxy, or to a load balancer that terminates TLS", repair)
	case secure.ConnectionState().PeerCertificates[0].VerifyHostname(host) != nil:
		return area.Finding(object, "its certificate does not cover "+host, "give the proxies a certificate "+
			"that covers this host")
	}
	return area.OK(object, "it responds and requests a client certificate")
}
