// Package pprofserver serves Go's runtime profiles under /debug/pprof/, on a loopback address and without
// authentication.
//
// The server depends on no part of the node, so it also responds while the node is waiting to join,
// deadlocked or shutting down.
//
// Importing net/http/pprof also registers its handlers on http.DefaultServeMux. This package is internal to
// the command, so that programs that import package node do not get those handlers, and testkit/repocheck
// verifies that none of our servers uses that mux.
package pprofserver

import (
	"context"
	"errors"
	"net"
	"net/http"
	"net/http/pprof"
	"net/netip"
	"net/url"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wire/localhost"
)

// Listen opens a listener on address, which must be a loopback IP address and a port.
func Listen(address string) (net.Listener, error) {
	at, err := netip.ParseAddrPort(address)
	if err != nil || !at.Addr().IsLoopback() {
		return nil, fault.New(fault.Invalid, "%.80q is not a loopback address", address)
	}

	l, err := net.Listen("tcp", at.String())
	return l, fault.Wrap(fault.Invalid, err)
}

// Serve serves profiles until ctx is canceled, and then closes l. A CPU profile or trace that is in progress
// ends early, and its client has until the end of grace to read what was collected.
func Serve(ctx context.Context, l net.Listener, grace time.Duration) error {
	// There is no write timeout, because the client chooses the duration of a profile.
	server := &http.Server{
		Handler:           localOnly(profiles()),
		BaseContext:       func(net.Listener) context.Context { return ctx },
		ReadHeaderTimeout: 10 * time.Second, IdleTimeout: time.Minute, MaxHeaderBytes: 16 << 10,
	}
	defer server.Close()

	served := make(chan error, 1)
	go func() { served <- server.Serve(l) }()
	select {
	case err := <-served:
		return err
	case <-ctx.Done():
	}

	finishing, cancel := context.WithTimeout(context.WithoutCancel(ctx), grace)
	defer cancel()
	_ = server.Shutdown(finishing) // Close disconnects the clients that remain
	if err := <-served; !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}

func profiles() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /debug/pprof/", pprof.Index) // also heap, goroutine and the other named profiles
	mux.HandleFunc("GET /debug/pprof/cmdline", pprof.Cmdline)
	mux.HandleFunc("GET /debug/pprof/profile", pprof.Profile)
	mux.HandleFunc("GET /debug/pprof/symbol", pprof.Symbol)
	mux.HandleFunc("GET /debug/pprof/trace", pprof.Trace)
	mux.Handle("GET /{$}", http.RedirectHandler("/debug/pprof/", http.StatusFound))
	return mux
}

// localOnly refuses requests that arrive over loopback on behalf of someone else: from a website that is open
// in a local browser, or through a reverse proxy, such as a route of this node.
func localOnly(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch site := r.Header.Get("Sec-Fetch-Site"); {
		case !isLoopbackHost(r.Host): // DNS rebinding
			http.Error(w, "Use localhost or a loopback IP address in the URL.", http.StatusForbidden)
		case site == "cross-site" || site == "same-site":
			http.Error(w, "Other websites cannot request profiles.", http.StatusForbidden)
		case r.Header.Get("X-Forwarded-For") != "" || r.Header.Get("Forwarded") != "":
			http.Error(w, "Profiles are not served through a reverse proxy.", http.StatusForbidden)
		default:
			next.ServeHTTP(w, r)
		}
	})
}

// isLoopbackHost reports whether a Host header names this machine. It ignores the port, which ssh -L and
// kubectl port-forward may change.
func isLoopbackHost(header string) bool {
	return localhost.Is((&url.URL{Host: header}).Hostname())
}
