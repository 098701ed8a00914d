package control_test

import (
	"bytes"
	"context"
	"crypto/x509"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// authorityStates lists the states of all CAs in order of age, each followed by a space.
func (w *fixture) authorityStates() (states string) {
	for _, a := range w.view().Keyring.AuthoritiesByAge() {
		states += string(a.State) + " "
	}
	return states
}

// certificate renews a node's certificate, and returns the chain that the node would present.
func (w *fixture) certificate(j *joiner) []*x509.Certificate {
	w.t.Helper()
	csr, err := keyring.NewCSR(j.node)
	must.Do(w.t, err)
	resp, err := w.Provision.Renew(w.t.Context(), j.id(), csr)
	must.Do(w.t, err)

	var chain []*x509.Certificate
	for _, der := range append([][]byte{resp.Certificate}, resp.Bundle...) {
		c, err := x509.ParseCertificate(der)
		must.Do(w.t, err)
		chain = append(chain, c)
	}
	return chain
}

func TestCARotatesOnceAllLiveNodesKnowNextCA(t *testing.T) {
	t.Parallel()
	w := start(t)
	w.clock.advance(time.Minute)
	web := w.joined(w.boot, "web-1", "eu-west")
	w.allNodesReport()
	old := w.certificate(web)

	serial, at, err := w.Secrets.RotateAuthority(t.Context(), "admin/ana", false)
	must.Do(t, err)
	next := w.view().Keyring.Authorities[serial]
	if w.authorityStates() != "active prepared " || next.Revision != at {
		t.Fatalf("CA states = %q after the rotation at revision %s, and the new CA has revision %s; want \"active prepared \" and equal revisions",
			w.authorityStates(), at, next.Revision)
	}

	_, _, err = w.Secrets.RotateAuthority(t.Context(), "admin/ana", false)
	wantKind(t, "a second one meanwhile", err, fault.Conflict, "was prepared at")
	if chain := w.certificate(web); len(chain) != 4 || !w.view().Keyring.ActiveAuthority().Signed(chain[0]) {
		t.Errorf("while the next CA is prepared, the chain has %d certificates; want 4, with the leaf signed by the active CA",
			len(chain))
	}

	w.allNodesReport(web) // web-1 is live, but has not acknowledged the new CA
	w.settled()
	if got := w.authorityStates(); got != "active prepared " {
		t.Fatalf("CA states = %q, want \"active prepared \" while a live node has not acknowledged the new CA", got)
	}

	waittest.Eventually(w.t, "the next CA is active",
		func() bool { w.allNodesReport(); return w.authorityStates() == "retired active " })

	chain := w.certificate(web)
	if !next.Signed(chain[0]) || len(chain) != 4 {
		t.Errorf("after the rotation, the chain has %d certificates; want 4, with the leaf signed by the new CA",
			len(chain))
	}
	newPin := keyring.Pin(next.Certificate)
	for name, pin := range map[string][32]byte{"old": w.pin, "new": newPin} {
		if _, err := keyring.VerifyPinnedNode(chain, pin, w.clock.now()); err != nil {
			t.Errorf("verify a new certificate with the %s pin: %v", name, err)
		}
	}

	// Build the chain of a node whose certificate is still signed by the old CA.
	stale := []*x509.Certificate{old[0]}
	for _, der := range w.view().Keyring.Chain(old[0]) {
		c, err := x509.ParseCertificate(der)
		must.Do(t, err)
		stale = append(stale, c)
	}
	if _, err := keyring.VerifyPinnedNode(stale, newPin, w.clock.now()); err != nil {
		t.Errorf("verify an old certificate with the new pin: %v", err)
	}

	for _, action := range []string{"ca.prepare", "ca.activate"} {
		waittest.Eventually(w.t, "the record of "+action,
			func() bool { return len(w.auditLog.with(audit.KindRotation, "action", action)) == 1 })
	}

	// Nodes can join with keys that pin either the old or the new CA.
	for name, pin := range map[string][32]byte{"before": w.pin, "after": newPin} {
		w.pin = pin
		w.joined(w.issue(nil), "px-"+name, "eu-west")
	}
}

func TestRetiredCAIsPrunedOnceNothingDependsOnIt(t *testing.T) {
	t.Parallel()
	w := start(t)
	w.clock.advance(time.Minute)
	first := w.view().Keyring.ActiveAuthority().Serial

	_, _, err := w.Secrets.RotateAuthority(t.Context(), "admin/ana", false)
	must.Do(t, err)
	waittest.Eventually(w.t, "the next CA is active",
		func() bool { w.allNodesReport(); return w.authorityStates() == "retired active " })
	if holds := keyring.Holds(*w.view().Keyring.Authorities[first], w.view().Keyring.Contents,
		w.clock.now()); len(holds) != 3 {
		t.Errorf("the retired CA is held by %v, want the first node, the administrator and the bootstrap key", holds)
	}

	w.clock.advance(48 * time.Hour) // the node certificate and the key have expired, but not the administrator's certificate
	w.certificate(w.firstNode)
	w.settled()
	if got := w.authorityStates(); got != "retired active " {
		t.Fatalf("CA states = %q, want \"retired active \" while the administrator depends on the old CA", got)
	}

	w.clock.advance(89 * 24 * time.Hour)
	waittest.Eventually(w.t, "the retired CA is pruned", func() bool { w.allNodesReport(); return w.authorityStates() == "active " })
	if v := w.view().Keyring; v.Secrets[keyring.GroupControl+"/ca-"+first] != nil ||
		len(v.ActiveAuthority().CrossCertificates) != 0 {
		t.Error("the pruned CA's private key or cross-certificate is still stored, want both deleted")
	}
	waittest.Eventually(w.t, "the audit log has the ca.prune record",
		func() bool { return len(w.auditLog.with(audit.KindRotation, "action", "ca.prune")) == 1 })
}

func TestCARotationIsRefusedAtMaximumNumberOfCAs(t *testing.T) {
	t.Parallel()
	w := start(t)
	for n := range keyring.MaxAuthorities - 1 {
		csr, err := keyring.NewCSR(newKey(t))
		must.Do(t, err)
		// Issue an administrator under the current CA, so that the CA cannot be pruned.
		_, err = w.Provision.IssueAdmin(txn.WithCaller(t.Context(), "admin/ana"),
			&iapmeshv1.IssueAdminRequest{Name: fmt.Sprintf("admin-%d", n), Csr: csr,
				Role: iapmeshv1.AdminRole_ADMIN_ROLE_OWNER})
		must.Do(t, err)

		w.clock.advance(24 * time.Hour)
		_, _, err = w.Secrets.RotateAuthority(t.Context(), "admin/ana", false)
		must.Do(t, err)
		waittest.Eventually(w.t, "the next CA is active", func() bool {
			w.allNodesReport()
			return w.view().Keyring.ActiveAuthority() != nil && len(w.view().Keyring.Authorities) == n+2 &&
				!bytes.Contains([]byte(w.authorityStates()), []byte("prepared"))
		})
	}
	_, _, err := w.Secrets.RotateAuthority(t.Context(), "admin/ana", false)
	wantKind(t, "a fourth", err, fault.Exhausted, "get authorities")
}

func TestCARotatesOnSchedule(t *testing.T) {
	t.Parallel()
	w := start(t)
	w.settings("ca_rotation: 24h")
	w.clock.advance(23 * time.Hour)
	w.settled()
	if got := w.authorityStates(); got != "active " {
		t.Fatalf("CA states = %q before the rotation is due, want \"active \"", got)
	}

	w.clock.advance(time.Hour)
	waittest.Eventually(w.t, "the next CA is active",
		func() bool { w.allNodesReport(); return w.authorityStates() == "retired active " })

	w.settings("ca_rotation: 0s")
	w.clock.advance(48 * time.Hour)
	w.settled()
	if got := w.authorityStates(); got != "retired active " {
		t.Fatalf("CA states = %q with the schedule off, want \"retired active \" (no further rotation)", got)
	}
}

// settings applies Settings with one more field.
func (w *fixture) settings(field string) {
	w.t.Helper()
	yaml := "kind: Settings\nname: mesh\nissuer: https://auth.test\nsign_in_host: auth.test\n" + field + "\n"
	must.Do(w.t, errOf2(w.Apply(w.t.Context(), "admin/ana", apply(w.t, yaml))))
}

func TestGroupKeyRotationReencryptsSecrets(t *testing.T) {
	t.Parallel()
	w := start(t)
	web := w.joined(w.boot, "web-1", "eu-west")
	must.Do(t, errOf2(w.Secrets.SetSecret(t.Context(), "admin/ana", "idp", []byte("s3cret"))))
	for name, rotate := range map[string]func(context.Context) error{
		"by an operator": func(ctx context.Context) error {
			return errOf2(w.Secrets.RotateRecipientGroup(ctx, "admin/ana", keyring.GroupProxies))
		},
		"by schedule": func(context.Context) error { w.clock.advance(12 * time.Hour); return nil },
	} {
		w.settings("group_key_rotation: 12h")
		before, handoff := w.view().Keyring.Groups[keyring.GroupProxies], w.secret(web, keyring.SecretHandoff)
		member := seal.Member{Node: web.id(), Key: web.sealing}
		oldKey, err := member.RecipientGroup(before)
		must.Do(t, err)

		must.Do(t, rotate(t.Context()))
		waittest.Eventually(w.t, "another version "+name,
			func() bool { return w.view().Keyring.Groups[keyring.GroupProxies].Version == before.Version+1 })

		for _, s := range w.view().Keyring.Secrets {
			if s.RecipientGroup != keyring.GroupProxies {
				continue
			}
			if _, err := seal.OpenSecret(oldKey, *s); err == nil || s.Version != before.Version+1 {
				t.Errorf("%s: secret %s opens with the old key or has the wrong version %d, want it re-encrypted with the new key",
					name, s.Name, s.Version)
			}
		}

		if got := w.secret(web, keyring.UserSecret("idp")); string(got) != "s3cret" {
			t.Errorf("%s: the user secret = %q, want \"s3cret\"", name, got)
		}
		if !bytes.Equal(handoff, w.secret(web, keyring.SecretHandoff)) {
			t.Errorf("%s: the hand-off key changed, want it kept because no node left", name)
		}
	}

	_, err := w.Secrets.RotateRecipientGroup(t.Context(), "admin/ana", "nobody")
	wantKind(t, "a recipient group that is not there", err, fault.NotFound, "nobody")
	waittest.Eventually(w.t, "both rotations are in the audit log", func() bool { // the leader records a scheduled rotation after the commit
		records := 0
		for _, r := range w.auditLog.with(audit.KindRotation, "action", "group.rotate") {
			if r.Detail["group"] == keyring.GroupProxies {
				records++
			}
		}
		return records == 2
	})
}

// secret decrypts a secret of the proxies' group as the given node.
func (w *fixture) secret(j *joiner, name string) []byte {
	w.t.Helper()
	plain, err := seal.Member{Node: j.id(), Key: j.sealing}.Open(w.view().Keyring, keyring.GroupProxies, name)
	must.Do(w.t, err)
	return plain
}

// If the first node is not a proxy, the leader creates the proxies' recipient group in the background, and
// the node can be ready before that.
func TestSecretCanBeSetBeforeLeaderCreatesProxiesGroup(t *testing.T) {
	t.Parallel()
	w := newFixtureFrom(t, func(b *control.Bootstrap) { b.Node.Roles = []keyring.Role{keyring.RoleControl} })
	w.engine.setCommitHook(func(commit store.Txn) (bool, error) {
		puts := func(key string) bool {
			return slices.ContainsFunc(commit.Puts, func(e store.Entry) bool { return e.Key == key })
		}
		if puts(state.RecipientGroupPath(keyring.GroupProxies)) &&
			!puts(state.SecretPath(keyring.GroupProxies, keyring.UserSecret("early"))) {
			return false, fault.New(fault.Unavailable, "the test holds back the leader's task")
		}
		return false, nil
	})
	w.start()

	_, err := w.Secrets.SetSecret(t.Context(), "admin/ana", "early", []byte("value"))
	must.Do(t, err)

	w.engine.setCommitHook(nil)
	proxy := newJoiner(t, w.boot, "proxy", "eu-west")
	must.Do(t, errOf2(w.Provision.Join(t.Context(), proxy.attempt())))
	if got := w.secret(proxy, keyring.UserSecret("early")); string(got) != "value" {
		t.Errorf("secret as a new proxy decrypts it = %q, want %q", got, "value")
	}
	if len(w.secret(proxy, keyring.SecretHandoff)) == 0 {
		t.Error("the new proxy has no handoff key, want the key that is created with the group")
	}
}

func TestQuarantinedNodeCannotDecryptNewSecrets(t *testing.T) {
	t.Parallel()
	w := start(t)
	w.clock.advance(time.Minute)
	key := w.issue(nil)
	gone, stays := w.joined(key, "web-1", "eu-west"), w.joined(w.boot, "web-2", "eu-west")
	assert := keyring.AssertionGroup("eu-west", "")
	for _, name := range []string{keyring.GroupProxies, keyring.GroupGossip, assert} {
		if !w.opens(gone, name) {
			t.Fatalf("the node is not a member of %s before its quarantine, want it to be", name)
		}
	}

	handoff, ring := w.secret(gone, keyring.SecretHandoff), w.ring(gone)
	_, _, _, err := w.Provision.RevokeKey(t.Context(), "admin/ana", &iapmeshv1.RevokeKeyRequest{Key: key.ID(),
		Cascade: iapmeshv1.Cascade_CASCADE_QUARANTINE, Reason: "leaked"})
	must.Do(t, err)
	if state := w.node(gone).State; state != keyring.NodeQuarantined {
		t.Fatalf("node state = %s, want quarantined", state)
	}

	for _, name := range []string{keyring.GroupProxies, keyring.GroupGossip, assert} {
		waittest.Eventually(w.t, name+" without it", func() bool { return !w.opens(gone, name) && w.opens(stays, name) })
	}
	if bytes.Equal(handoff, w.secret(stays, keyring.SecretHandoff)) {
		t.Error("the hand-off key that the quarantined node knows is still in use, want it replaced")
	}
	waittest.Eventually(w.t, "the gossip ring has only a key that the quarantined node does not know", func() bool {
		w.allNodesReport()
		now := w.ring(stays)
		return len(now) == 1 && !bytes.Equal(now[0], ring[0])
	})
}
