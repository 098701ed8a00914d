package setup

import (
	"context"
	"errors"
	"net"
	"syscall"
)

// redirectAddress returns the value of listen.http: port 80 if the proxy listens on port 443 and port 80 is
// free. The redirect always points to port 443, so a proxy on another port gets no redirect.
func redirectAddress(
	ctx context.Context, listenProxy string, tryPort func(context.Context, string) error,
) string {
	host, port, err := net.SplitHostPort(listenProxy)
	if err != nil || port != "443" {
		return ""
	}

	address := net.JoinHostPort(host, "80")
	err = tryPort(ctx, address)
	// The service may be allowed to bind ports that this user cannot.
	if err != nil && !errors.Is(err, syscall.EACCES) {
		return ""
	}
	return address
}

// PlainHTTP describes what happens when a user opens an http:// link. It returns "" if the node does not
// serve users on port 443.
func (p *Plan) PlainHTTP() string {
	switch _, port, _ := net.SplitHostPort(p.ListenProxy); {
	case port != "443":
		return ""
	case p.ListenHTTP == "":
		return "Port 80 is in use, so the node does not redirect http:// to HTTPS. Once the port is free, set " +
			"listen.http in node.yaml."
	case p.CertFile == ACME:
		return "The node redirects port 80 to HTTPS."
	}
	return "The node redirects port 80 to HTTPS. If certbot --standalone needs that port, remove listen.http " +
		"from node.yaml."
}

func (p *Plan) writeListenHTTP(t *text) {
	if p.ListenHTTP != "" {
		t.line("  http: %s  # redirects to HTTPS", quote(p.ListenHTTP))
	}
}
