package doctor

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"sync"
	"syscall"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/wire/localhost"
	"github.com/iapmesh/iapmesh/node/proxy/assertion"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	visitWait = networkLimit - answerWait // timeout for one address, after its lookup
	maxVisits = 64                        // addresses per run
	maxKeySet = 1 << 20                   // bytes
)

// reply classifies the response from one of a host's addresses. Higher values are better results.
type reply int

const (
	refused     reply = iota // nothing is listening
	otherServer              // a server that is not part of this mesh
	noResponse
	unclear
	fromInside // this mesh, but the connection did not leave the machine
	thisMesh
)

// visit is a probe of one address to which hosts of the mesh resolve.
type visit struct {
	hosts []string
	reply reply
	seen  string // a description of the port and the response

	// local is set for hosts under .localhost. They resolve to each user's own machine, so the visit reports
	// only problems that it finds behind this mesh's ports.
	local bool
	more  []*iapmeshv1.Check // client address and port 80 checks, if this mesh responded
}

// prober probes the addresses to which the mesh's hosts resolve. Thousands of hosts typically share a few
// addresses, so each address is probed only once.
type prober struct {
	node *Node
	view *state.View

	running sync.WaitGroup
	mu      sync.Mutex
	visits  map[string]*visit // by IP address; mu also guards each visit's hosts
}

// follow starts probing the addresses of a host.
func (w *prober) follow(ctx context.Context, host string, addresses []string) {
	w.mu.Lock()
	defer w.mu.Unlock()

	if localhost.IsName(host) && w.visits["localhost"] == nil {
		v := &visit{local: true}
		w.visits["localhost"] = v
		w.running.Go(func() { w.visit(ctx, v, exampleOf(host), "127.0.0.1") })
	}
	for _, ip := range addresses {
		if v := w.visits[ip]; v != nil {
			v.hosts = append(v.hosts, host)
			continue
		}
		v := &visit{hosts: []string{host}, reply: unclear, seen: ip + ", which was skipped because this run " +
			"reached its address limit"}
		w.visits[ip] = v
		if len(w.visits) <= maxVisits {
			w.running.Go(func() { w.visit(ctx, v, exampleOf(host), ip) })
		}
	}
}

// visit probes each port that users may have in their URLs, and stores the best reply in v.
func (w *prober) visit(run context.Context, v *visit, host, ip string) {
	ctx, cancel := context.WithTimeout(run, visitWait)
	defer cancel()

	ports := w.ports()
	// Skip port 443 for a host under .localhost. It is listed only because it is the issuer's default port, and
	// another program may be listening on it.
	if v.local && len(ports) > 1 {
		ports = slices.DeleteFunc(ports, func(port string) bool { return port == "443" })
	}

	replies, seen := make([]reply, len(ports)), make([]string, len(ports))
	var all results
	for i, port := range ports {
		all.Go(func() {
			address := net.JoinHostPort(ip, port)
			replies[i], seen[i] = w.identify(ctx, host, address)
			if replies[i] < fromInside {
				return
			}
			if port == "443" && !usesHSTS(w.view) {
				all.Go(func() { all.add(w.checkPlainHTTP(ctx, ip)) })
			}
			if w.node.Key != nil {
				all.add(w.checkClientAddress(ctx, host, address))
			}
		})
	}
	v.more = all.all()

	best := slices.Index(replies, slices.Max(replies))
	v.reply, v.seen = replies[best], seen[best]
	if v.reply == noResponse && run.Err() != nil {
		v.reply, v.seen = unclear, ip+", but the check timed out before it responded"
	}
}

// ports returns the nodes' port and the issuer's port, which may belong to a load balancer.
func (w *prober) ports() []string {
	ports := []string{"443"}
	if s := w.view.Config.Settings; s != nil {
		if issuer, err := url.Parse(s.Issuer); err == nil {
			ports[0] = cmp.Or(issuer.Port(), ports[0])
		}
		if _, port, err := net.SplitHostPort(signInHosts(w.view, w.node.Hosts.NodeID)[0]); err == nil {
			ports = slices.Insert(ports, 0, port)
		}
	}
	return slices.Compact(ports)
}

// identify classifies the server at an address by requesting the host's JWKS. Every proxy serves the JWKS
// without a sign-in, and its keys distinguish one mesh from another.
func (w *prober) identify(ctx context.Context, host, address string) (reply, string) {
	conn, err := w.node.Dial(ctx, "tcp", address)
	switch {
	case errors.Is(err, syscall.ECONNREFUSED):
		return refused, address + ", which refuses connections"
	case errors.Is(err, syscall.ENETUNREACH), errors.Is(err, syscall.EADDRNOTAVAIL): // for example, without IPv6
		return unclear, address + ", to which the node has no route"
	case err != nil:
		return noResponse, address + ", which does not accept connections"
	}
	defer conn.Close()

	resp, err := get(ctx, conn, host, assertion.PathJWKS, http.Header{})
	if errors.As(err, new(tls.RecordHeaderError)) {
		return otherServer, address + ", where a server responds without TLS"
	}
	if err != nil {
		return unclear, address + ", which accepts the connection but does not respond: " + causeOf(err)
	}
	defer resp.Body.Close()

	ours, empty := w.readKeySet(resp.Body)
	switch {
	case ours && staysInside(conn):
		return fromInside, address + ", where this mesh responds. That is the node's own machine, so its " +
			"firewall was not checked"
	case ours:
		return thisMesh, address + ", where this mesh responds"
	case empty || resp.StatusCode >= http.StatusInternalServerError || behindProxy(w.view):
		return unclear, fmt.Sprintf("%s, which returns %d without this mesh's keys", address, resp.StatusCode)
	}
	return otherServer, fmt.Sprintf("%s, where another server responds (status %d)", address, resp.StatusCode)
}

// get sends one HTTPS request over a connection.
func get(ctx context.Context, conn net.Conn, host, path string, header http.Header) (*http.Response, error) {
	transport := &http.Transport{
		DialContext: func(context.Context, string, string) (net.Conn, error) { return conn, nil },
		//nolint:gosec // no credential is sent, and the nodes check their certificates themselves
		TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, DisableKeepAlives: true,
	}
	req := &http.Request{URL: &url.URL{Scheme: "https", Host: host, Path: path}, Header: header}
	return transport.RoundTrip(req.WithContext(ctx))
}

// readKeySet parses a JWKS, and reports whether it contains a key of this mesh and whether it is empty.
func (w *prober) readKeySet(body io.Reader) (ours, empty bool) {
	type key struct {
		ID string `json:"kid"`
	}
	var set struct {
		Keys []key `json:"keys"`
	}
	if err := json.NewDecoder(io.LimitReader(body, maxKeySet)).Decode(&set); err != nil {
		return false, false
	}
	ours = slices.ContainsFunc(set.Keys, func(k key) bool { return w.view.Keyring.SigningKeys[k.ID] != nil })
	return ours, set.Keys != nil && len(set.Keys) == 0
}

// checks waits for all probes to finish and returns their results.
func (w *prober) checks() (out []*iapmeshv1.Check) {
	const area = health.AreaDNS
	w.running.Wait()
	for ip, v := range w.visits {
		for _, c := range v.more {
			if !v.local || c.Result == iapmeshv1.CheckResult_CHECK_RESULT_FINDING {
				out = append(out, c)
			}
		}
		if v.local {
			continue
		}

		slices.Sort(v.hosts)
		object := health.About(diag.CheckHostReachable, "way to "+health.Some(v.hosts),
			diag.Host.Refs(v.hosts...)...)
		cause := "DNS points to " + v.seen
		switch {
		// A response from this machine is enough, because the check of the node's HTTPS listener tests the
		// firewall.
		case v.reply >= fromInside:
			out = append(out, area.OK(object, "%s", cause))
		// A timeout is a finding only at a node's own address, because a router in front of other addresses may
		// drop connections from inside the network.
		case v.reply < noResponse || v.reply == noResponse && w.isNodeIP(ip):
			out = append(out, area.Finding(object, cause,
				"point DNS at the proxies or their load balancer, and open their port in the firewall"))
		default:
			out = append(out, area.NotChecked(object, cause, "open the host in a browser on another machine"))
		}
	}
	return out
}

func (w *prober) isNodeIP(ip string) bool {
	for _, n := range w.view.Keyring.TrustedNodes() {
		if hostOf(n.Addresses.Proxy) == ip || hostOf(n.Addresses.Mesh) == ip {
			return true
		}
	}
	own, _ := net.InterfaceAddrs() // on error, assume that the address is not local
	return slices.ContainsFunc(own, func(a net.Addr) bool {
		prefix, err := netip.ParsePrefix(a.String())
		return err == nil && prefix.Addr().String() == ip
	})
}
