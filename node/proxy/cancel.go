package proxy

import (
	"bytes"
	"context"
	"io"
	"net"
	"net/http"
	"net/url"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/internal/gateway/postgres"
)

// A cancel request of PostgreSQL is a connection of its own. So it can reach another proxy of the region than
// the one that holds the statement. That proxy decides and records it, and then asks the others.

const (
	// cancelPath takes a POST of another node, with the key as its body. Users cannot reach it: a node passes
	// on no path of the mesh but those of isForNode.
	cancelPath = "/.iapmesh/cancel"
	// askWithin is how long a proxy that does not answer delays a cancel request that no other one takes.
	askWithin = 2 * time.Second
)

// cancelAtOthers implements postgres.Gateway.AskOthers.
func (p *Proxy) cancelAtOthers(ctx context.Context, route string, key []byte) bool {
	view := p.cfg.Views.Load()
	served := view.Config.Route(route)
	if p.cfg.DialNode == nil || served == nil || view.Keyring.IsPrivate(p.cfg.Node) {
		return false
	}
	ctx, stop := context.WithTimeout(ctx, askWithin)
	defer stop()
	var asking sync.WaitGroup
	var taken atomic.Bool
	for _, n := range view.Keyring.ProxiesIn(p.cfg.Region) {
		if n.ID == p.cfg.Node || !served.Selected(n.RouteSelector) {
			continue
		}
		asking.Go(func() {
			if p.cancelAt(ctx, n.ID, route, key) {
				taken.Store(true)
				stop()
			}
		})
	}
	asking.Wait()
	return taken.Load()
}

func (p *Proxy) cancelAt(ctx context.Context, node, route string, key []byte) bool {
	to := url.URL{Scheme: "http", Host: "node", Path: cancelPath, RawQuery: "route=" + url.QueryEscape(route)}
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, to.String(), bytes.NewReader(key))
	if err != nil {
		return false
	}
	r.Header.Set(headerRelay, newID())
	dial := func(context.Context, string, string) (net.Conn, error) { return p.cfg.DialNode(ctx, node) }
	over := http.Transport{DialContext: dial, DisableKeepAlives: true}
	res, err := over.RoundTrip(r)
	if err != nil {
		return false
	}
	res.Body.Close()
	return res.StatusCode == http.StatusNoContent
}

// serveCancel answers cancelAt. As at the database, the key is the permission.
func (p *Proxy) serveCancel(w http.ResponseWriter, r *http.Request, from *keyring.Node) {
	key, err := io.ReadAll(http.MaxBytesReader(w, r.Body, postgres.MaxCancelKey))
	switch {
	case from.Region != p.cfg.Region:
		http.Error(w, "only a proxy of the same region can send this request", http.StatusForbidden)
	case err != nil || len(key) == 0 || !p.postgres.Cancel(r.URL.Query().Get("route"), key):
		http.Error(w, "no connection of this node has the key", http.StatusNotFound)
	default:
		w.WriteHeader(http.StatusNoContent)
	}
}
