package robustness_test

import (
	"context"
	"fmt"
	"slices"

	"github.com/iapmesh/iapmesh/internal/profile"
	"github.com/iapmesh/iapmesh/internal/testkit/adminlogin"
	"github.com/iapmesh/iapmesh/node/nodetest"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// consoleSettings makes ana an owner and bob a viewer.
const consoleSettings = "console: {hosts: [" + nodetest.ConsoleHost + "], command_line: true, " +
	"owners: [dev/engineering], viewers: [dev/finance]}\n"

// withProfile returns a function that tries a profile with a call that every control node answers itself.
func withProfile(p *profile.Profile) func(context.Context, *machine) error {
	return func(ctx context.Context, m *machine) error {
		at := *p
		at.ControlNodes = []string{m.API()}
		client, err := at.Dial()
		if err != nil {
			return err
		}
		defer client.Close()

		_, err = profile.Unary(ctx, client, iapmeshv1.KeyServiceClient.ListKeys, &iapmeshv1.ListKeysRequest{})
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
