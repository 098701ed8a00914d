package proxy

import (
	"context"

	"golang.org/x/crypto/ssh"

	"github.com/iapmesh/iapmesh/node/internal/gateway"
	"github.com/iapmesh/iapmesh/node/internal/gateway/probe"
	sshgateway "github.com/iapmesh/iapmesh/node/internal/gateway/ssh"
)

// serveSSH is the gateway of ssh://.
func (p *Proxy) serveSSH(s *gateway.Stream) error {
	return sshgateway.Serve(s, sshgateway.Keys{
		Host: func() (ssh.Signer, error) { return p.sshKeys().HostKey(p.cfg.Views.Load()) },
		CA:   func() (ssh.Signer, error) { return p.sshKeys().CA(p.cfg.Views.Load(), s.Route) },
	})
}

// probeSSH is the probe of ssh://.
func (p *Proxy) probeSSH(ctx context.Context, t *probe.Trial) error {
	return sshgateway.Probe(ctx, t, func() (ssh.Signer, error) {
		return p.sshKeys().CA(p.cfg.Views.Load(), t.Route)
	})
}
