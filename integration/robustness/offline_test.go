package robustness_test

import (
	"context"
	"fmt"
	"slices"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/offlinetest"
)

// login runs `iapmesh login`, and confirms it in a browser that is signed in. The CLI shares the browser's
// sign-in, so the same revocations apply to both.
func (c *cluster) login(args []string) error {
	b := c.browsers[args[0]]
	if b == nil || !b.session.valid() {
		return errNotApplicable
	}

	// Use the node that signed the browser's token to sign the login statement too, so that revoking the node
	// ends both.
	m := b.signedInAt
	if !m.up || !slices.Contains(b.session.labels, "signed-by:"+m.id()) {
		return errNotApplicable
	}

	email, terminal := b.user+"@example.com", offlinetest.Terminal{Browser: b.Browser}
	err := terminal.Login(c.t.Context(), m.URL(nodetest.SignInHost, ""), email, c.mesh.Password(email))
	if err != nil {
		return err
	}
	if terminal.Session != b.sessionID { // the browser had to sign in again, and the model does not know that session
		delete(c.browsers, args[0])
		return nil
	}

	c.model.add(&credential{
		kind: cliLogin, name: fmt.Sprintf("from step %d (%s)", c.model.now, c.model.step),
		labels: b.renewal.labels, unspecified: m.stale || !b.renewal.valid(), signedLike: b.session,
		try: func(ctx context.Context, m *machine) error {
			stolen := terminal // a copy, so that the original statement is kept
			token, err := stolen.Token(ctx, m.URL(nodetest.EchoHost, ""))
			if err != nil {
				return err
			}
			return c.withHeader("Authorization", "Bearer "+token)(ctx, m)
		},
	})
	return nil
}

// workOffline heals all faults, and then restarts a node that is partitioned from the mesh. Using only its
// stored view, the node must refuse every revoked sign-in and issue tokens for every valid CLI login.
func (c *cluster) workOffline(args []string) error {
	m := c.machine(args[0])
	logins := c.model.filter(func(cred *credential) bool { return cred.kind == cliLogin })
	if len(logins) == 0 || !m.mustServe() {
		return errNotApplicable
	}
	c.must(c.settle(nil))

	c.setCut(m, true)
	defer c.setCut(m, false)
	c.kill(m)
	c.must(c.restart(args))

	offline := slices.DeleteFunc(c.probes(logins), func(p probe) bool {
		login := p.credential
		return p.machine != m || !login.valid() || !login.signedLike.valid() ||
			login.signedLike.createdAt < c.model.offlineFrom
	})
	c.await("liveness", offline, func(p probe) error {
		if p.err != nil {
			return fmt.Errorf("valid %s is refused without a leader: %w", p, p.err)
		}
		return nil
	})

	// A node waits up to two seconds for the leader before it decides alone.
	c.checkSafetyWithin(c.model.filter((*credential).isSession), 2*probeTimeout)
	return nil
}
