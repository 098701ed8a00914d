package node

import (
	"context"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/pires/go-proxyproto"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/internal/drain"
)

// listenForUsers takes an address. Who connects from listen.proxy_protocol must begin with a PROXY header, of
// version 1 or 2. From others it is no TLS, and ends the connection.
func (a *assembly) listenForUsers(ctx context.Context, field, address string) (net.Listener, error) {
	l, err := new(net.ListenConfig).Listen(ctx, "tcp", address)
	if err != nil {
		return nil, fault.New(fault.Unavailable, "%s: %w", field, err)
	}
	tcp := drain.NewListener(l.(*net.TCPListener))
	a.ownPort(tcp)
	return userListener{behindBalancers(tcp, a.config.Listen.ProxyProtocol, proxyproto.REQUIRE), tcp}, nil
}

// userListener reads PROXY headers, and stops as the listener below it does.
type userListener struct {
	net.Listener
	drain.Stopper
}

// behindBalancers reads PROXY headers of those who connect from the networks, as the policy says.
func behindBalancers(l net.Listener, networks []string, header proxyproto.Policy) net.Listener {
	var balancers []netip.Prefix
	for _, text := range networks {
		balancers = append(balancers, netip.MustParsePrefix(text)) // Validate has seen it
	}
	policy := func(o proxyproto.ConnPolicyOptions) (proxyproto.Policy, error) {
		from := o.Upstream.(*net.TCPAddr).AddrPort().Addr().Unmap().WithZone("")
		if slices.ContainsFunc(balancers, func(p netip.Prefix) bool { return p.Contains(from) }) {
			return header, nil
		}
		return proxyproto.SKIP, nil
	}
	return &proxyproto.Listener{Listener: l, ConnPolicy: policy}
}

// redirectUsers serves listen.http.
func (a *assembly) redirectUsers(ctx context.Context) error {
	if a.config.Listen.HTTP == "" {
		return nil
	}
	l, err := a.listenForUsers(ctx, "listen.http", a.config.Listen.HTTP)
	if err != nil {
		return err
	}
	s := &http.Server{Handler: a.issued.Handler(http.HandlerFunc(toHTTPS)), ReadTimeout: 10 * time.Second,
		WriteTimeout: 10 * time.Second, MaxHeaderBytes: 16 << 10}
	s.SetKeepAlivesEnabled(false) // the next request goes elsewhere
	server := drain.New(s, l)
	a.front = append(a.front, part{"redirects to HTTPS", func(ctx context.Context) error {
		return server.Run(ctx, func() error { return s.Serve(l) }, func() {}) // no handler waits for anything
	}})
	return nil
}

// toHTTPS sends the user to the same page over HTTPS, at its usual port.
func toHTTPS(w http.ResponseWriter, r *http.Request) {
	host := r.Host
	if name, _, err := net.SplitHostPort(host); err == nil {
		host = name
		if strings.Contains(name, ":") {
			host = "[" + name + "]"
		}
	}
	if host == "" || !strings.HasPrefix(r.RequestURI, "/") {
		http.Error(w, "This address only redirects to HTTPS.", http.StatusBadRequest)
		return
	}
	http.Redirect(w, r, "https://"+host+r.RequestURI, http.StatusPermanentRedirect)
}
