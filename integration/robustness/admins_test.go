package robustness_test

import (
	"context"
	"fmt"
	"slices"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/adminlogin"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// consoleSettings makes ana an owner and bob a viewer.
const consoleSettings = "console: {hosts: [" + nodetest.ConsoleHost + "], command_line: true, " +
	"owners: [dev/engineering], viewers: [dev/finance]}\n"

const zoneEditor = "mallory"

// shopZone returns the delegated zone. Only a "wide" zone permits the upstream that editRoute uses.
func shopZone(bounds string) string {
	network := map[string]string{"wide": "127.0.0.0/8", "narrow": "127.0.0.2/32"}[bounds]
	return fmt.Sprintf(`{"kind": "Zone", "name": "shop", "editors": {"groups": ["email:dev/%s@example.com"],
  "hosts": ["shop.localhost"], "identity_providers": ["dev"], "upstreams": [{"region": "c1", "to": [%q]}]}}`,
		zoneEditor, network)
}

// delegate has the owner change the zone's bounds. It does not wait for the rollout.
func (c *cluster) delegate(args []string) error {
	zone := &iapmeshv1.Resource{Kind: "Zone", Name: "shop", Spec: []byte(shopZone(args[0]))}
	return applyOverOthers(zone, func(req *iapmeshv1.ApplyRequest) (*iapmeshv1.ApplyResponse, error) {
		return call(c, iapmeshv1.ConfigServiceClient.Apply, req)
	})
}

// applyOverOthers applies a resource, and confirms the change if it reverts another writer, such as a restore.
func applyOverOthers(r *iapmeshv1.Resource, send func(*iapmeshv1.ApplyRequest) (*iapmeshv1.ApplyResponse, error)) error {
	req := &iapmeshv1.ApplyRequest{Resources: []*iapmeshv1.Resource{r}}
	_, err := send(req)
	if fault.CodeOf(err) == diag.ErrorRevertRefused {
		req.Confirm = fault.InfoOf(err).Objects
		_, err = send(req)
	}
	return err
}

// editRoute changes a route using the zone editor's latest session. Its argument is the expected result:
// "ok", "signed-out" or "out-of-bounds".
func (c *cluster) editRoute(args []string) error {
	if c.editor == nil || !c.hasQuorum() {
		return errNotApplicable
	}

	client, err := c.editor.Dial()
	c.must(err)
	defer client.Close()
	client.Patience = c.patience

	route := fmt.Appendf(nil, `{"kind": "Route", "name": "shop.web", "zone": "shop", "hosts": ["shop.localhost"],
  "path": "/step-%d", "identity_providers": ["dev"], "allow": [{"authenticated": true}],
  "upstreams": [{"region": "c1", "url": "http://127.0.0.1:1"}]}`, c.model.now)
	err = applyOverOthers(&iapmeshv1.Resource{Kind: "Route", Name: "shop.web", Spec: route},
		func(req *iapmeshv1.ApplyRequest) (*iapmeshv1.ApplyResponse, error) {
			return profile.Unary(c.t.Context(), client, iapmeshv1.ConfigServiceClient.Apply, req)
		})

	got := "ok"
	switch {
	case profile.SessionEnded(err):
		got = "signed-out"
	case fault.CodeOf(err) == diag.ErrorZoneBounds:
		got = "out-of-bounds"
	default:
		c.must(err)
	}
	if got != args[0] {
		c.t.Fatalf("safety: result of the editor's route change = %s, want %s (error: %v)", got, args[0], err)
	}
	return nil
}

// withProfile returns a function that tests whether a control node accepts the profile, using an RPC that
// every control node answers locally.
func withProfile(p *profile.Profile) func(context.Context, *machine) error {
	return func(ctx context.Context, m *machine) error {
		at := *p
		at.ControlNodes = []string{m.API()}
		client, err := at.Dial()
		if err != nil {
			return err
		}
		defer client.Close()

		_, err = profile.Unary(ctx, client, iapmeshv1.AdminServiceClient.ListAdmins, nil)
		return err
	}
}

// adminLogin runs `iapmesh admin login` at a control node's console. The session ends with the user's other
// sessions, and when that node is revoked.
func (c *cluster) adminLogin(args []string) error {
	m, user := c.machine(args[0]), args[1]
	if !m.reachable() || !c.hasQuorum() {
		return errNotApplicable
	}

	login := adminlogin.New(c.mesh, m.Region)
	defer login.Browser.Client.CloseIdleConnections()
	p, err := login.Person(c.t.Context(), user+"@example.com")
	if err != nil {
		return err
	}

	if user == zoneEditor {
		c.editor = p
	}

	session := c.model.add(&credential{
		kind: adminSession, name: fmt.Sprintf("from step %d (%s)", c.model.now, c.model.step),
		labels: []string{"user:" + user, "console:" + m.id()}, try: withProfile(p),
		revocations: c.model.blocksOf(user), unspecified: m.stale,
	})
	c.checkSafety([]*credential{session})
	return nil
}

// replaceControl revokes a control node, and joins a new one on the same machine.
func (c *cluster) replaceControl(args []string) error {
	m := c.machine(args[0])
	if len(c.reachableControls()) < 3 {
		return errNotApplicable
	}

	c.kill(m)
	resp, err := call(c, iapmeshv1.RevocationServiceClient.Revoke, &iapmeshv1.RevokeRequest{
		Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, Value: m.id(), Reason: reason})
	c.must(err)

	m.evicted = true
	c.distrust(m)
	c.revoked(slices.Concat(c.model.labelled("signed-by:"+m.id()), c.model.labelled("console:"+m.id())),
		revocation{covers: c.awaitRollout(resp.Rollout)})

	c.must(c.provision(m, c.controlKey))
	if m.etcd == nil {
		c.awaitVoters()
	}
	return nil
}
