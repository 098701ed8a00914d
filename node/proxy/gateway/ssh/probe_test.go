package ssh_test

import (
	"context"
	"errors"
	"io"
	"net"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/crypto/ssh"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
	sshgateway "github.com/iapmesh/iapmesh/node/proxy/gateway/ssh"
	"github.com/iapmesh/iapmesh/node/resource"
)

func TestProbeClassifiesLoginFailures(t *testing.T) {
	t.Parallel()
	host, ca, other := newKey(t), newKey(t), newKey(t)
	for name, c := range map[string]struct {
		shows, trusts ssh.Signer // the server's host key and trusted CA; nil for a server that never responds
		cause         string
		risk          probe.Risk
	}{
		"it works":         {shows: host, trusts: ca},
		"another host key": {other, ca, "host_key does not match: the server has shown ssh-ed25519 SHA256:", probe.Harmless},
		"another CA":       {host, other, "does not accept the certificate for the account deploy", probe.BansAddress},
		"a silent server":  {cause: "does not answer in time"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				near, far := pipe()
				var cert *ssh.Certificate
				var server sync.WaitGroup
				server.Go(func() {
					defer far.Close()
					if c.shows == nil {
						_, _ = io.Copy(io.Discard, far)
						return
					}
					cert = serveProbe(t, far, c.shows, c.trusts)
				})

				ctx, cancel := context.WithTimeout(t.Context(), time.Second)
				defer cancel()
				err := sshgateway.Probe(ctx, &probe.Trial{Route: &resource.Route{Name: "build"}, Account: "deploy",
					RequestID: "4f1c", Upstream: resource.Upstream{URL: "ssh://build:22", HostKey: authorizedKey(host)},
					Dial: func(context.Context) (net.Conn, error) { return near, nil }}, always(ca))
				server.Wait()

				f, failed := errors.AsType[*probe.Failure](err)
				if c.cause == "" && err != nil || c.cause != "" && (!failed || !strings.Contains(f.Cause, c.cause) ||
					f.Risk != c.risk || f.AllAccounts != (c.risk == probe.Harmless)) {
					t.Errorf("Probe returned %#v, want cause %q and risk %v", err, c.cause, c.risk)
				}
				if (cert != nil) != (c.shows == host) {
					t.Fatalf("certificate presented to the server = %v, want one only if the host key matches", cert)
				}
				if cert != nil && (len(cert.Extensions) > 0 || cert.CriticalOptions["force-command"] != "false" ||
					cert.ValidBefore > uint64(time.Now().Unix())+60 || cert.KeyId != "request=4f1c login check") {
					t.Errorf("probe certificate = %+v, want no extensions, force-command false and at most a minute of validity",
						cert)
				}
			})
		})
	}
}

// serveProbe runs an SSH server that fails the test if a channel is opened. It returns the certificate that
// the client presented.
func serveProbe(t *testing.T, conn net.Conn, hostKey, ca ssh.Signer) (cert *ssh.Certificate) {
	checker := &ssh.CertChecker{SupportedCriticalOptions: []string{"force-command"},
		IsUserAuthority: func(key ssh.PublicKey) bool { return string(ssh.MarshalAuthorizedKey(key)) == authorizedKey(ca) }}
	cfg := &ssh.ServerConfig{PublicKeyCallback: func(c ssh.ConnMetadata, key ssh.PublicKey) (*ssh.Permissions, error) {
		cert, _ = key.(*ssh.Certificate)
		return checker.Authenticate(c, key)
	}}
	cfg.AddHostKey(hostKey)
	if _, opened, _, err := ssh.NewServerConn(conn, cfg); err == nil {
		for asked := range opened {
			t.Errorf("the probe opened a channel of type %s, want none", asked.ChannelType())
		}
	}
	return cert
}
