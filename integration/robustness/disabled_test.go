package robustness_test

import (
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/testkit/scenario"
)

// recheck is the session.recheck setting. Only outlastRecheck lets this much time pass. It is shorter than
// the lifetime of any key.
const recheck = 20 * time.Minute

// disable disables an account at the identity provider, which does not notify the mesh. The user cannot
// sign in again, but existing sessions may work until their next recheck.
func (c *cluster) disable(args []string) error {
	user := args[0]
	c.mesh.DisableAccount(user + "@example.com")
	c.disabled = append(c.disabled, user)

	markUnspecified(c.model.labelled("user:" + user))
	markUnspecified(c.model.labelled("account:" + user))
	return nil
}

// outlastRecheck leaves all users idle for session.recheck in a healthy mesh, and then restarts the control
// plane. Disabled users must be refused, both while there is no leader and under the new leader.
//
// Only stay-away may follow it, because it moves the nodes' clocks ahead of the provider's clock.
// Afterwards, sign-ins can be renewed, but new ones fail.
func (c *cluster) outlastRecheck([]string) error {
	var sessions []*credential
	for _, user := range c.disabled {
		sessions = append(sessions, c.model.labelled("user:"+user)...)
	}

	// The leader cannot check a sign-in that it has lost, so session.offline applies too (SECURITY.md).
	sessions = slices.DeleteFunc(sessions, func(cred *credential) bool {
		return cred.rolledBack && cred.isRenewalSecret()
	})
	if len(sessions) == 0 {
		return errNotApplicable
	}

	c.must(c.settle(nil))
	c.mesh.Drift(recheck + 2*keyring.Skew)
	markUnspecified(c.model.filter(func(cred *credential) bool {
		return slices.Contains([]credentialKind{sessionToken, adminSession, account, device}, cred.kind)
	}))
	c.model.revoke(sessions, revocation{covers: c.awaitFreshViews()})

	for _, m := range c.controls {
		c.kill(m)
	}
	c.checkSafetyWithin(sessions, 4*probeTimeout) // a proxy waits for a leader before it decides alone

	for _, m := range c.controls {
		c.must(c.restart([]string{m.Name}))
	}
	c.awaitFreshViews()
	c.checkSafetyWithin(sessions, 4*probeTimeout)
	return nil
}

// awaitFreshViews waits until each node that must serve has recently heard from the leader, and returns
// those nodes.
func (c *cluster) awaitFreshViews() coverage {
	var fresh []string
	for _, m := range c.machines {
		if m.up && m.mustServe() {
			scenario.AwaitFreshViews(c.mesh, m.Region)
			fresh = append(fresh, m.nodeName())
		}
	}
	return func(node string) bool { return slices.Contains(fresh, node) }
}
