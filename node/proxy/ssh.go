package proxy

import (
	"cmp"
	"context"

	"golang.org/x/crypto/ssh"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/proxy/gateway"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
	sshgateway "github.com/iapmesh/iapmesh/node/proxy/gateway/ssh"
	"github.com/iapmesh/iapmesh/node/resource"
)

// serveSSH is the gateway for ssh:// upstreams.
func (p *Proxy) serveSSH(s *gateway.Stream) error {
	return sshgateway.Serve(s, sshgateway.Keys{
		Host: func() (ssh.Signer, error) { return p.sshKeys().HostKey(p.cfg.Views.Load()) },
		CA:   func() (ssh.Signer, error) { return p.sshKeys().CA(p.cfg.Views.Load(), s.Route) },
	})
}

// checkGateway compares an open SSH connection with the current version of its route. It returns an error,
// which ends the connection, if the connection allows more or records less than the route does, or still
// records input when the route does not. This is needed because one connection can keep starting programs for
// days.
func (x *exchange) checkGateway(route *resource.Route) error {
	original := x.req.Route
	if original.SSH == nil {
		return nil
	}
	before, after := original.SSH, cmp.Or(route.SSH, &resource.SSH{})
	switch {
	case before.Forward && !after.Forward, before.ForwardAgent && !after.ForwardAgent,
		before.ForwardRemote && !after.ForwardRemote:
		return fault.New(fault.Denied, "the route no longer allows forwarding")
	case after.RefuseSFTP && !before.RefuseSFTP, after.ShellNeedsTerminal && !before.ShellNeedsTerminal:
		return fault.New(fault.Denied, "the route now refuses more")
	case route.Audit.Content && !original.Audit.Content, route.Audit.Input != original.Audit.Input:
		return fault.New(fault.Denied, "what the route records has changed")
	}
	return nil
}

// sshRouteChanged reports whether checkGateway rejects the connection under the current route, in which case
// a new connection may well be allowed.
func (x *exchange) sshRouteChanged() bool {
	route := x.p.cfg.Views.Load().Config.Route(x.req.Route.Name)
	return route != nil && x.checkGateway(route) != nil
}

// probeSSH is the login probe for ssh:// upstreams.
func (p *Proxy) probeSSH(ctx context.Context, t *probe.Trial) error {
	return sshgateway.Probe(ctx, t, func() (ssh.Signer, error) {
		return p.sshKeys().CA(p.cfg.Views.Load(), t.Route)
	})
}
