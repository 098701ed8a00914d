package proxy

import (
	"bytes"
	"context"
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysql"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/postgres"
	"github.com/iapmesh/iapmesh/node/resource"
)

// A PostgreSQL cancel request or a MySQL KILL arrives on a separate connection, so it can reach a different
// proxy of the region from the one running the statement. The receiving proxy authorizes and records the
// request, and then forwards it to the other proxies.

const (
	// cancelPath accepts POST requests from other nodes. Users cannot reach it, because isForNode keeps nodes
	// from relaying it. The body is a PostgreSQL cancel key or, with protocol=mysql, a request for
	// mysql.Gateway.ServePeer.
	cancelPath = "/.iapmesh/cancel"
	// cancelTimeout limits how long an unresponsive proxy can delay a cancel request that no other proxy
	// accepts.
	cancelTimeout = 2 * time.Second
)

// otherProxies returns the IDs of the other proxies in this region that serve a route.
func (p *Proxy) otherProxies(route string) (ids []string) {
	view := p.cfg.Views.Load()
	served := view.Config.Route(route)
	for _, n := range view.Keyring.ProxiesIn(p.cfg.Region) {
		if n.ID != p.cfg.Node && served != nil && served.Selected(n.RouteSelector) {
			ids = append(ids, n.ID)
		}
	}
	return ids
}

// canAskOthers reports whether this node can send requests to other proxies. A private node cannot, because
// proxies reject its requests.
func (p *Proxy) canAskOthers() bool {
	return p.cfg.DialNode != nil && !p.cfg.Views.Load().Keyring.IsPrivate(p.cfg.Node)
}

// cancelAtOthers implements postgres.Gateway.AskOthers.
func (p *Proxy) cancelAtOthers(ctx context.Context, route string, key []byte) bool {
	if !p.canAskOthers() {
		return false
	}
	ctx, stop := context.WithTimeout(ctx, cancelTimeout)
	defer stop()

	var wg sync.WaitGroup
	var taken atomic.Bool
	for _, id := range p.otherProxies(route) {
		wg.Go(func() {
			status, _ := p.postCancel(ctx, id, url.Values{"route": {route}}, key)
			if status == http.StatusNoContent {
				taken.Store(true)
				stop()
			}
		})
	}
	wg.Wait()
	return taken.Load()
}

// killAtOthers implements mysql.Gateway.AskOthers.
func (p *Proxy) killAtOthers(ctx context.Context, route, node string, body []byte) (map[string][]byte, bool) {
	ids := []string{node}
	if node == "" {
		ids = p.otherProxies(route)
	}
	if !p.canAskOthers() {
		return nil, len(ids) == 0 && !p.otherRegionsConnect(route)
	}

	var wg sync.WaitGroup
	var mu sync.Mutex
	replies := map[string][]byte{}
	for _, id := range ids {
		wg.Go(func() {
			status, reply := p.postCancel(ctx, id, url.Values{"route": {route}, "protocol": {"mysql"}}, body)
			if status == http.StatusOK {
				mu.Lock()
				defer mu.Unlock()
				replies[id] = reply
			}
		})
	}
	wg.Wait()
	return replies, len(replies) == len(ids) && !p.otherRegionsConnect(route)
}

// otherRegionsConnect reports whether proxies of other regions, which cannot be asked, also connect to the
// route's upstream.
func (p *Proxy) otherRegionsConnect(route string) bool {
	view := p.cfg.Views.Load()
	served := view.Config.Route(route)
	if served == nil || !slices.ContainsFunc(served.Upstreams, func(u resource.Upstream) bool {
		return u.Region == ""
	}) {
		return false
	}
	return slices.ContainsFunc(view.Keyring.TrustedNodes(), func(n *keyring.Node) bool {
		return n.Region != p.cfg.Region && view.Selects(n, served)
	})
}

// postCancel sends a cancel request to a node and returns the response's status and body. The status is 0 if
// there was no response.
func (p *Proxy) postCancel(ctx context.Context, node string, query url.Values, body []byte) (int, []byte) {
	to := url.URL{Scheme: "http", Host: "node", Path: cancelPath, RawQuery: query.Encode()}
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, to.String(), bytes.NewReader(body))
	if err != nil {
		return 0, nil
	}
	r.Header.Set(headerRelay, newID())

	dial := func(context.Context, string, string) (net.Conn, error) { return p.cfg.DialNode(ctx, node) }
	transport := http.Transport{DialContext: dial, DisableKeepAlives: true}
	res, err := transport.RoundTrip(r)
	if err != nil {
		return 0, nil
	}
	defer res.Body.Close()

	reply, err := io.ReadAll(io.LimitReader(res.Body, mysql.MaxPeerMessage))
	if err != nil {
		return 0, nil
	}
	return res.StatusCode, reply
}

// serveCancel handles a request sent by postCancel. As in PostgreSQL, knowing the key is sufficient
// authorization.
func (p *Proxy) serveCancel(w http.ResponseWriter, r *http.Request, from *keyring.Node) {
	if from.Region != p.cfg.Region {
		http.Error(w, "only a proxy of the same region can send this request", http.StatusForbidden)
		return
	}
	if r.URL.Query().Get("protocol") == "mysql" {
		p.serveKill(w, r, from)
		return
	}

	key, err := io.ReadAll(http.MaxBytesReader(w, r.Body, postgres.MaxCancelKey))
	if err != nil || len(key) == 0 || !p.postgres.Cancel(r.URL.Query().Get("route"), key) {
		http.Error(w, "no connection on this node has the key", http.StatusNotFound)
		return
	}
	w.WriteHeader(http.StatusNoContent)
}

// serveKill handles a request sent by killAtOthers. A connection ID is not a secret, so the sender must
// itself serve the route.
func (p *Proxy) serveKill(w http.ResponseWriter, r *http.Request, from *keyring.Node) {
	route := r.URL.Query().Get("route")
	if !slices.Contains(p.otherProxies(route), from.ID) {
		http.Error(w, "only a proxy that serves the route can send this request", http.StatusForbidden)
		return
	}

	var reply []byte
	request, err := io.ReadAll(http.MaxBytesReader(w, r.Body, mysql.MaxPeerMessage))
	if err == nil {
		reply, err = p.mysql.ServePeer(r.Context(), route, request)
	}
	if err != nil {
		http.Error(w, "read the request: "+err.Error(), http.StatusBadRequest)
		return
	}

	w.Header().Set("Content-Type", "application/json")
	_, _ = w.Write(reply) // if this fails, the sender reports the missing reply
}
