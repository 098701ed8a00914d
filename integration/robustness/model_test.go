package robustness_test

import (
	"context"
	"slices"
)

type credentialKind string

const (
	sessionToken    credentialKind = "session"
	renewalCookie   credentialKind = "renewal cookie"
	cliLogin        credentialKind = "CLI login"
	account         credentialKind = "account" // the ability to sign in
	device          credentialKind = "device"  // the ability to sign in with the laptop's certificate
	serviceKey      credentialKind = "service key"
	provisioningKey credentialKind = "provisioning key"
	adminProfile    credentialKind = "profile"
	adminSession    credentialKind = "administrator session"
)

// credential is something that grants access. The test keeps a copy of every credential, as a thief would.
type credential struct {
	kind credentialKind
	name string
	// labels say which revocations apply to the credential, such as "user:ana" or "browser:b1".
	labels []string
	// try returns nil if a node accepts the credential, and otherwise the reason for the refusal.
	try func(context.Context, *machine) error
	// signedLike is set for a CLI login. It is a session token that was signed by the same node as the login's
	// statement.
	signedLike *credential

	createdAt   int // index of the step that created the credential
	revocations []*revocation
	// unspecified means that the credential is not required to work. Its revocations still apply.
	unspecified bool
	// rolledBack means that the credential is newer than a disk to which the leader was rolled back.
	rolledBack bool
}

func (c *credential) String() string { return string(c.kind) + " " + c.name }

func (c *credential) isSession() bool {
	return c.kind == sessionToken || c.kind == adminSession || c.isRenewalSecret()
}

func (c *credential) isRenewalSecret() bool { return c.kind == renewalCookie || c.kind == cliLogin }

// revokedAt returns a revocation that the named node must enforce, or nil.
func (c *credential) revokedAt(node string) *revocation {
	for _, r := range c.revocations {
		if !r.void && r.covers(node) {
			return r
		}
	}
	return nil
}

func (c *credential) revoked() bool {
	return slices.ContainsFunc(c.revocations, func(r *revocation) bool { return !r.void })
}

// valid reports whether the credential must work once all faults have healed.
func (c *credential) valid() bool { return !c.unspecified && !c.revoked() }

// coverage reports whether a revocation was reported as in force on the named node.
type coverage func(node string) bool

func everywhere(string) bool { return true }
func nowhere(string) bool    { return false }

// revocation is anything that invalidates credentials: a block, a suspension, a sign-out or a restore.
type revocation struct {
	covers coverage
	// holder is a node that accepted the revocation, possibly without a leader, and has to pass it on.
	holder *machine
	// liftedBy is the step that lifts the revocation, such as "unblock ana". Empty means that it is final.
	liftedBy string

	step      string
	createdAt int
	void      bool // lifted, or lost in a way that the manual allows
}

// model tracks which credentials must be refused, and which must work. It does no I/O.
type model struct {
	now  int    // the index of the current step
	step string // the text of the current step
	// offlineFrom is the index of the last step that made earlier sign-ins impossible to renew without a
	// leader.
	offlineFrom int
	credentials []*credential
}

func (m *model) add(c *credential) *credential {
	c.createdAt = m.now
	m.credentials = append(m.credentials, c)
	return c
}

func (m *model) filter(keep func(*credential) bool) []*credential {
	return slices.DeleteFunc(slices.Clone(m.credentials), func(c *credential) bool { return !keep(c) })
}

func (m *model) labelled(label string) []*credential {
	return m.filter(func(c *credential) bool { return slices.Contains(c.labels, label) })
}

// blocksOf lists the blocks of a user's account that are in effect.
func (m *model) blocksOf(user string) []*revocation {
	all := m.labelled("account:" + user)[0].revocations
	return slices.DeleteFunc(slices.Clone(all), func(r *revocation) bool { return r.void })
}

func (m *model) revoke(targets []*credential, r revocation) {
	r.step, r.createdAt = m.step, m.now
	for _, c := range targets {
		c.revocations = append(c.revocations, &r)
	}
}

// revocations lists the revocations that are in effect and for which match returns true.
func (m *model) revocations(match func(*revocation) bool) (out []*revocation) {
	for _, c := range m.credentials {
		for _, r := range c.revocations {
			if !r.void && match(r) && !slices.Contains(out, r) {
				out = append(out, r)
			}
		}
	}
	return out
}

// liftable lists the revocations that the current step would lift.
func (m *model) liftable() []*revocation {
	return m.revocations(func(r *revocation) bool { return r.liftedBy == m.step })
}

func (m *model) lift() {
	// A revocation that the leader has not received yet may arrive after it was lifted.
	m.lose(func(r *revocation) bool { return r.liftedBy == m.step && r.holder != nil })

	for _, r := range m.liftable() {
		r.void = true
	}
}

// lose records that the mesh may forget the matching revocations, but is not required to.
func (m *model) lose(match func(*revocation) bool) {
	for _, r := range m.revocations(match) {
		r.void = true
		markUnspecified(m.filter(func(c *credential) bool { return slices.Contains(c.revocations, r) }))
	}
}

// rewind records that the state was rolled back to a backup. Credentials that are newer than the backup
// need not work, and revocations that were lifted may be in force again.
func (m *model) rewind(backupAt int) {
	m.offlineFrom = m.now // a backup may lack the end of a sign-in
	m.lose(func(r *revocation) bool { return r.holder != nil })
	markUnspecified(m.filter(func(c *credential) bool { return c.createdAt > backupAt || len(c.revocations) > 0 }))
}

// converge records that every node has learned of every revocation.
func (m *model) converge() {
	for _, r := range m.revocations(func(*revocation) bool { return true }) {
		r.covers, r.holder = everywhere, nil
	}
}

func markUnspecified(credentials []*credential) {
	for _, c := range credentials {
		c.unspecified = true
	}
}
