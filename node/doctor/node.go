package doctor

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/warn"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wire/localhost"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	networkLimit = 7 * time.Second // timeout for all network checks of a node
	answerWait   = 4 * time.Second // timeout for one name, upstream or aggregator

	maxLookups   = 64 // concurrent DNS lookups
	maxProviders = 32 // concurrent provider checks
)

type views interface{ Load() *state.View }

// providers checks identity providers. It is implemented by idpclient.Client.
type providers interface {
	Diagnose(ctx context.Context, v *state.View, p *resource.IdentityProvider, hosts []string) []*iapmeshv1.Check
}

// Node serves NodeCheckService. Its fields are required unless noted otherwise.
type Node struct {
	iapmeshv1.UnimplementedNodeCheckServiceServer

	Views     views
	Hosts     *Hosts
	Providers providers
	Targets   func() []*proxy.Target // nil if the node serves no users
	// Caller returns the ID of the calling node.
	Caller func(context.Context) (string, error)
	// Unready returns the reasons why the node should not receive traffic, if any.
	Unready func() []string
	// StoreTrouble returns the reason why an aggregator cannot store records, or "" if there is no problem.
	StoreTrouble   func() string
	DialAggregator func(context.Context, *keyring.Node) error
	// If nil, the system resolver is used.
	LookupHost func(ctx context.Context, host string) ([]string, error)
	Now        func() time.Time
	// Dial connects to other nodes' ports and to the addresses that users get from DNS. If nil, those checks
	// are skipped.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
	// DialOut returns the connections of a proxy that dials out. It may be nil, or return nil.
	DialOut func() *iapmeshv1.DialOutReport
	// CheckEntrance connects to a control node through a tunnel endpoint. On error, answered reports whether
	// any server was reached. CheckEntrance may be nil.
	CheckEntrance func(ctx context.Context, name string, pin [32]byte) (answered bool, err error)
	// Key is the node's private key, which signs requests that ask proxies which client address they see. If
	// nil, that check is skipped.
	Key ed25519.PrivateKey
	// Forwarders returns the untrusted peers that send X-Forwarded-For. It may be nil.
	Forwarders func() []netip.Addr
	// SelfCheck returns the node's warnings about its certificates and its next restart. It may be nil.
	SelfCheck func() []*iapmeshv1.Warning
	// Rehearse reruns the self-checks whose results SelfCheck returns. If ctx is done first, it returns the
	// checks that are still waiting for a response. It may be nil.
	Rehearse func(ctx context.Context) (unfinished []string)

	limiter limiter
}

// admit checks that the caller is a control node, and returns the current view.
func (n *Node) admit(ctx context.Context) (*state.View, error) {
	id, err := n.Caller(ctx)
	if err != nil {
		return nil, err
	}
	v := n.Views.Load()
	if v == nil {
		return nil, fault.New(fault.Unavailable, "this node has no view of the mesh yet")
	}
	if c := v.Keyring.Nodes[id]; c == nil || !c.Trusted() || !c.HasRole(keyring.RoleControl) {
		return nil, fault.New(fault.Denied, "node %s is not a control node and may not request checks", id)
	}
	return v, nil
}

// CheckNode implements NodeCheckService.
func (n *Node) CheckNode(
	ctx context.Context, _ *iapmeshv1.CheckNodeRequest,
) (*iapmeshv1.CheckNodeResponse, error) {
	v, err := n.admit(ctx)
	if err != nil {
		return nil, err
	}
	self, now := v.Keyring.Nodes[n.Hosts.NodeID], n.Now()
	if self == nil {
		return nil, fault.New(fault.Unavailable, "this node is not in its own view yet")
	}

	var rehearsed results
	rehearsed.Go(func() { rehearsed.add(n.rehearse(ctx, self)...) })

	object := aboutNode(diag.CheckNodeReady, self)
	ready := health.AreaNodes.OK(object, "it is ready")
	if why := n.Unready(); len(why) > 0 {
		remedy := "check its log"
		if !self.Private && !self.Addresses.DialOut {
			remedy += ". Until it is ready, remove it from DNS"
		}
		ready = health.AreaNodes.Finding(object, "it is not ready: "+strings.Join(why, "; "), remedy)
	}

	checks := append(n.Hosts.Check(v, now, nil), ready)
	checks = append(checks, n.Hosts.checkConsoleCertificates(v, self)...)
	checks = append(checks, n.tryPorts(ctx, v, self)...)
	if n.DialOut != nil {
		checks = append(checks, checkLinks(v, n.DialOut())...)
	}
	if n.Forwarders != nil {
		checks = append(checks, checkForwarders(aboutNode(diag.CheckClientAddress, self), n.Forwarders())...)
	}

	checks = append(checks, rehearsed.all()...)
	checks = append(checks, n.selfCheckFindings("node "+self.Name)...)
	object = aboutNode(diag.CheckAggregator, self)
	if problem := n.StoreTrouble(); problem != "" {
		checks = append(checks,
			health.AreaAggregators.Finding(object, problem, "free up space on its disk, or fix the disk"))
	} else if self.HasRole(keyring.RoleAggregator) {
		checks = append(checks, health.AreaAggregators.OK(object, "it can store audit records"))
	}

	return &iapmeshv1.CheckNodeResponse{Checks: checks, Clock: timestamppb.New(now),
		ManifestDigest: v.Config.Digest[:], ServesUsers: n.Targets != nil,
		ServesConsole: new(n.Hosts.Console != nil)}, nil
}

// rehearse reruns the node's self-checks, and waits for as long as the caller's deadline safely allows.
func (n *Node) rehearse(ctx context.Context, self *keyring.Node) (out []*iapmeshv1.Check) {
	if n.Rehearse == nil {
		return nil
	}

	limit := nodeWait
	if deadline, ok := ctx.Deadline(); ok {
		limit = min(limit, time.Until(deadline))
	}
	ctx, cancel := context.WithTimeout(ctx, limit/2)
	defer cancel()

	for _, what := range n.Rehearse(ctx) {
		out = append(out, health.AreaNodes.NotChecked(aboutNode(diag.CheckSkipped, self),
			"it is still trying to "+what, "run iapmesh status in a minute: it shows a warning if this fails"))
	}
	return out
}

// selfCheckFindings returns the node's self-check warnings as findings, so that doctor shows them even if
// there is no leader.
func (n *Node) selfCheckFindings(object string) (out []*iapmeshv1.Check) {
	if n.SelfCheck == nil {
		return nil
	}
	for _, w := range n.SelfCheck() {
		about := object
		if w.Subject != n.Hosts.NodeID {
			about = w.Subject
		}
		if w.Kind == iapmeshv1.WarningKind_WARNING_KIND_JOIN_KEY {
			about = "key " + w.Subject
		}
		w = proto.CloneOf(w) // the node's report shares the original
		warn.Complete(w)
		topic := health.About(w.Code, about, w.Objects...)
		out = append(out, health.AreaWarnings.Finding(topic, w.Text, warn.AdviceFor(w.Kind).Do))
	}
	return out
}

// CheckNetwork implements NodeCheckService.
func (n *Node) CheckNetwork(
	ctx context.Context, req *iapmeshv1.CheckNetworkRequest,
) (*iapmeshv1.CheckNetworkResponse, error) {
	if _, err := n.admit(ctx); err != nil {
		return nil, err
	}

	checks, err := n.limiter.do(ctx, networkLimit, func(ctx context.Context) []*iapmeshv1.Check {
		v, out := n.Views.Load(), &results{}
		n.lookUpHosts(ctx, v, out)
		n.tryProviders(ctx, v, out)
		n.tryAggregators(ctx, v, out)
		n.tryIssuers(ctx, v, out)
		n.tryEntrance(ctx, v, out)
		n.tryDeviceURL(ctx, v, out)

		if n.Targets != nil {
			tryUpstreams(ctx, n.Targets(), req.GetCaller(), out)
		}
		return out.all()
	})
	return &iapmeshv1.CheckNetworkResponse{Checks: checks}, err
}

func aboutNode(code string, n *keyring.Node) health.Topic {
	return health.About(code, "node "+n.Name, diag.Node.Ref(n.ID))
}

func aboutHosts(code string, hosts ...string) health.Topic {
	return health.About(code, "host "+hosts[0], diag.Host.Refs(hosts...)...)
}

// outOfTime returns the result for a check that was cut off by the run's timeout, and so is inconclusive.
func outOfTime(area health.Area, object health.Topic) *iapmeshv1.Check {
	return area.NotChecked(object, "timed out because other checks were slow", "fix the other findings, "+
		"then try again")
}

func (n *Node) lookUpHosts(ctx context.Context, v *state.View, out *results) {
	hosts, running := n.Hosts.userHosts(v, true), make(slots, maxLookups)
	// Look up the console's hosts even if this node has no console, because the nodes that have one may not be
	// queried.
	self := v.Keyring.Nodes[n.Hosts.NodeID]
	if s := v.Config.Settings; s != nil && self != nil && self.HasRole(keyring.RoleControl) {
		hosts = slices.Concat(s.Console.Hosts, hosts)
	}
	// Probe only the hosts that proxies serve. The others are served by an ingress or a console.
	ofProxies := n.Hosts.userHosts(v, false)

	probes := &prober{node: n, view: v, visits: map[string]*visit{}}
	var lookups sync.WaitGroup
	for _, host := range hosts {
		lookups.Go(func() {
			if !running.take(ctx) {
				out.add(outOfTime(health.AreaDNS, aboutHosts(diag.CheckDNS, host)))
				return
			}
			defer running.free()
			check, addresses := n.lookUp(ctx, host)
			out.add(check)
			out.add(n.checkConsolePort(ctx, v, host, addresses)...)
			if _, served := slices.BinarySearch(ofProxies, host); served && n.Dial != nil {
				probes.follow(ctx, host, addresses)
			}
		})
	}

	out.Go(func() {
		lookups.Wait()
		out.add(probes.checks()...)
	})
}

func (n *Node) resolve(ctx context.Context, name string) ([]string, error) {
	if n.LookupHost == nil {
		return net.DefaultResolver.LookupHost(ctx, name)
	}
	return n.LookupHost(ctx, name)
}

func (n *Node) lookUp(run context.Context, host string) (_ *iapmeshv1.Check, addresses []string) {
	const area = health.AreaDNS
	object, name := aboutHosts(diag.CheckDNS, host), exampleOf(host)
	if localhost.IsName(name) {
		return area.OK(object, "browsers resolve it to localhost without DNS"), nil
	}
	ctx, cancel := context.WithTimeout(run, answerWait)
	defer cancel()
	addresses, err := n.resolve(ctx, name)
	if err != nil {
		return failedLookup(run, host, err), nil
	}
	return area.OK(object, "it resolves to %s", health.Some(slices.Sorted(slices.Values(addresses)))), addresses
}

func failedLookup(run context.Context, host string, err error) *iapmeshv1.Check {
	const area = health.AreaDNS
	object, name := aboutHosts(diag.CheckDNS, host), exampleOf(host)
	dns, _ := errors.AsType[*net.DNSError](err)

	switch missing := dns != nil && dns.IsNotFound; {
	case missing && name != host:
		return area.NotChecked(object, "DNS has no wildcard record for it, but may have records for "+
			"individual names",
			"open one of its hosts in a browser")
	case missing:
		return area.Finding(object, "the name does not resolve",
			"add an A, AAAA or CNAME record that points to the nodes or their load balancer")
	case run.Err() != nil:
		return outOfTime(area, object)
	case dns != nil && !dns.IsTimeout:
		return area.Finding(object, "the lookup failed: "+dns.Err, "check the node's resolver and the name servers")
	}
	return area.Finding(object, fmt.Sprintf("DNS did not respond within %s", answerWait),
		"check the node's resolver and the name servers")
}

func (n *Node) tryProviders(ctx context.Context, v *state.View, out *results) {
	self := v.Keyring.Nodes[n.Hosts.NodeID]
	if v.Config.Settings == nil || self != nil && (self.Addresses.DialOut || self.Private) {
		return // users do not sign in at this node
	}

	hosts, running := signInHosts(v, n.Hosts.NodeID), make(slots, maxProviders)
	for _, name := range slices.Sorted(maps.Keys(v.Config.Providers)) {
		out.Go(func() {
			// Skip a check that cannot start early enough, or the provider would be blamed for the time that other
			// checks took.
			start, cancel := context.WithTimeout(ctx, networkLimit-answerWait)
			defer cancel()
			if !running.take(start) {
				out.add(outOfTime(health.AreaProviders,
					health.About(diag.CheckSkipped, "identity provider "+name, diag.IdentityProvider.Ref(name))))
				return
			}
			defer running.free()
			out.add(n.Providers.Diagnose(ctx, v, v.Config.Providers[name], hosts)...)
		})
	}
}

// signInHosts returns the forms of the sign-in host that a node's users may use: without a port, as behind a
// load balancer, or with the node's port. A node that serves no users uses the port of any proxy.
func signInHosts(v *state.View, id string) []string {
	host := v.Config.Settings.SignInHost
	for _, n := range append([]*keyring.Node{v.Keyring.Nodes[id]}, v.Keyring.NodesByRegion()...) {
		if n == nil || !n.Trusted() {
			continue
		}
		if _, port, err := net.SplitHostPort(n.Addresses.Proxy); err == nil && port != "443" {
			return []string{net.JoinHostPort(host, port), host}
		} else if err == nil {
			break
		}
	}
	return []string{host}
}

func (n *Node) tryAggregators(ctx context.Context, v *state.View, out *results) {
	const area = health.AreaAggregators
	for _, a := range v.Keyring.TrustedNodes() {
		if !a.HasRole(keyring.RoleAggregator) {
			continue
		}
		out.Go(func() {
			ctx, cancel := context.WithTimeout(ctx, answerWait)
			defer cancel()
			if err := n.DialAggregator(ctx, a); err != nil {
				out.add(area.Finding(aboutNode(diag.CheckAggregator, a), "cannot connect to it: "+err.Error(),
					"start it, and check that the nodes can reach "+a.Addresses.Mesh))
			} else {
				out.add(area.OK(aboutNode(diag.CheckAggregator, a), "it is reachable"))
			}
		})
	}
}
