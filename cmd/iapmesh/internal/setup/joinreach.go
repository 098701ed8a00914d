package setup

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"

	"github.com/iapmesh/iapmesh/cluster/enroll"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/joincommand"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

var hostName = lazy.MustCompile(`^[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?$`)

// validHost checks that host is a host name or an IP address that other nodes can connect to.
func validHost(host string) error {
	ip, err := netip.ParseAddr(host)
	if err == nil && !ip.IsUnspecified() || err != nil && hostName.MatchString(host) {
		return nil
	}
	return fault.New(fault.Invalid, "%.80q: expected this machine's host name or IP address, without a port",
		host)
}

func (in *joinInterview) onlyProxy() bool { return len(in.Roles) == 1 && in.has(keyring.RoleProxy) }

func (in *joinInterview) askAddress(ctx context.Context) error {
	help := "The host name (preferred) or IP address that other nodes use to reach this machine."
	if in.onlyProxy() {
		help += "\nBehind NAT, enter " + NoAddress + ": the node then only dials out, and users reach its " +
			"applications through other proxies."
	}
	suggestion := in.about.SourceAddress
	if in.Address == "" && in.isBehindNAT(ctx) {
		suggestion = NoAddress
		why := fmt.Errorf("this machine seems to be behind NAT: it connects from %s, and the mesh cannot "+
			"connect back to %s", in.about.Local, in.about.SourceAddress)
		help += "\nNote: " + why.Error() + "."
		if in.Ask == nil {
			in.warn(fmt.Errorf("%w. The node will dial out, and users cannot connect to it directly. To change "+
				"that, open its ports and specify --address", why))
		}
	}
	return in.ask(ctx, question{flag: "--address", prompt: "Address of this machine", answer: &in.Address,
		help: always(help), suggest: always(suggestion), check: in.checkAddress})
}

// isBehindNAT reports whether this machine appears to be behind NAT. It always returns false for a node that
// cannot dial out or is meant to serve users.
func (in *joinInterview) isBehindNAT(ctx context.Context) bool {
	if !in.onlyProxy() || in.CertFile != "" || in.about.Local.String() == in.about.SourceAddress {
		return false
	}
	ports, err := in.tryPorts(ctx, in.about.SourceAddress)
	return err == nil && ports[0].Result == iapmeshv1.CheckResult_CHECK_RESULT_FINDING
}

// tryPorts asks a control node to connect back to this machine. The first result is for the mesh port.
func (in *joinInterview) tryPorts(ctx context.Context, host string) ([]*iapmeshv1.PortCheck, error) {
	nonce, stop, err := enroll.AnswerPorts(ctx, in.ListenMesh, in.ListenGossip)
	if err != nil {
		return nil, refusedError{fmt.Errorf("the node cannot listen (--listen-mesh, --listen-gossip): %w", err)}
	}
	defer stop()

	body := in.checkBody(in.Name)
	body.Nonce, body.MeshAddress = nonce, advertised(host, in.ListenMesh)
	// The responding control node is listed first. Test the gossip port only if this node will gossip with it,
	// which requires the control role or the same region.
	nodes := in.about.ControlNodes
	if in.has(keyring.RoleControl) || len(nodes) > 0 && nodes[0].Region == in.Region {
		body.GossipAddress = advertised(host, in.ListenGossip)
	}

	checked, err := in.dryRun(ctx, body)
	if err != nil {
		return nil, err
	}
	if len(checked.Ports) == 0 {
		return nil, notYetError{errors.New("the mesh has not tried to reach this machine")}
	}
	return checked.Ports, nil
}

func (in *joinInterview) checkAddress(ctx context.Context) (string, error) {
	in.Address = strings.ToLower(in.Address)
	if in.DialsOut() {
		if !in.onlyProxy() {
			return "", errors.New("only proxy-only nodes can run without an address: see --roles")
		}
		return "the node dials out, so it needs no inbound connections", nil
	}

	if err := validHost(in.Address); err != nil {
		return "", err
	}
	if joincommand.IsLoopback(in.Address) && !joincommand.IsLoopback(in.about.SourceAddress) {
		return "", fmt.Errorf("other machines cannot connect to %s", in.Address)
	}

	ports, err := in.tryPorts(ctx, in.Address)
	if err != nil {
		return "", err
	}

	var open, closed []string
	cause := ""
	for _, p := range ports {
		switch text := p.Address + " (" + strings.ToUpper(p.Network) + ")"; p.Result {
		case iapmeshv1.CheckResult_CHECK_RESULT_OK:
			open = append(open, text)
		case iapmeshv1.CheckResult_CHECK_RESULT_FINDING:
			closed, cause = append(closed, text), p.Cause
		default:
			return "", notYetError{fmt.Errorf("cannot determine whether the mesh can reach %s, because %s. If this "+
				"machine is behind NAT, that address may be wrong", p.Address, p.Cause)}
		}
	}

	if len(closed) == 0 {
		return "the mesh can reach this machine at " + strings.Join(open, ", "), nil
	}
	remedy := "Correct the address, or open the ports in the firewall"
	if in.onlyProxy() {
		remedy += ". Behind NAT, set the address to: " + NoAddress
	}
	return "", refusedError{fmt.Errorf("the mesh cannot reach %s: %s. %s", joined(closed), cause, remedy)}
}

// preferEntrance configures a node that dials out to use the mesh's tunnel endpoint (entrance), if this
// machine can join through it.
func (in *joinInterview) preferEntrance(ctx context.Context) error {
	if in.Entrance == "" && in.DialsOut() && in.about.Entrance != "" {
		if err := in.tryEntrance(ctx); err != nil {
			in.warn(fmt.Errorf("the node must reach every other node directly, because this machine cannot use the "+
				"mesh's tunnel endpoint: %w", err))
			return ctx.Err()
		}
		in.Entrance = in.about.Entrance
	}
	if in.Entrance == "" {
		return nil
	}
	in.Say("  ok: this machine can reach the mesh through the tunnel endpoint " + in.Entrance)
	// Do not print the value, which may contain a password.
	if os.Getenv("HTTPS_PROXY")+os.Getenv("https_proxy") != "" {
		in.warn(errors.New("this command used HTTPS_PROXY, so the node needs it too. Add it to the service " +
			"with: systemctl edit iapmesh"))
	}
	return nil
}

// tryEntrance repeats the dry run through the tunnel endpoint, where the mesh may see a different source
// address that the key does not allow.
func (in *joinInterview) tryEntrance(ctx context.Context) error {
	if err := node.CheckEntrance(ctx, in.about.Entrance, in.Key.Pin(), node.Env{}); err != nil {
		return err // fail fast, because a dry run would keep retrying
	}
	c := node.Config{Entrance: in.about.Entrance, Join: node.Join{Token: in.Token}}
	r, err := c.DryRunRequest(in.Key)
	if err != nil {
		return err
	}
	_, err = r.Check(ctx, in.checkBody(in.Name), in.Patience)
	return err
}

// reachControlNodes tests the control node addresses that the node will use once it has joined.
func (in *joinInterview) reachControlNodes(ctx context.Context) error {
	if in.Entrance != "" {
		return nil
	}
	request, err := in.request()
	if err != nil {
		return err
	}

	nodes := in.about.ControlNodes
	errs := make([]error, len(nodes))
	var all sync.WaitGroup
	for i, n := range nodes {
		all.Go(func() {
			if joincommand.IsLoopback(n.Address) && !joincommand.IsLoopback(in.about.SourceAddress) {
				errs[i] = fmt.Errorf("the control node in region %s advertises %s, which other machines cannot reach. "+
					"On that node, run: iapmesh setup --open HOST", n.Region, n.Address)
			} else if err := request.Reach(ctx, n.Address); err != nil {
				errs[i] = fmt.Errorf("this machine cannot reach the control node in region %s: %w", n.Region, err)
			}
		})
	}
	all.Wait()

	errs = slices.DeleteFunc(errs, func(err error) bool { return err == nil })
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case len(errs) == 0:
		in.Say("  ok: this machine can reach every control node")
	case len(errs) == len(nodes) && !in.IgnoreChecks:
		return fault.New(fault.Invalid, "%w (use --ignore-checks to continue anyway)", errs[0])
	}

	for _, err := range errs {
		in.warn(err)
	}
	return nil
}
