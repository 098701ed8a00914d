package control_test

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/secrets"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/tier"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// appSecrets returns count secrets. Most are the size of a token; every fourth is as large as a client
// certificate with its RSA key.
func appSecrets(prefix string, count int) map[string][]byte {
	values := map[string][]byte{}
	for i := range count {
		values[keyring.UserSecret(fmt.Sprint(prefix, i))] = bytes.Repeat(fmt.Appendf(nil, "%08d", i),
			[]int{400, 5, 5, 5}[i%4])
	}
	return values
}

func acmeSitePath(i int) string { return fmt.Sprintf("acme:certificates:ca:app-%03d:app-%03d", i, i) }

// fill writes secrets directly to the store in a few commits, bypassing the limits.
func (w *fixture) fill(group string, values map[string][]byte) {
	w.t.Helper()
	key := w.groupKey(w.firstNode, group)
	var todo []store.Entry
	for name, value := range values {
		s, err := seal.NewSecret(key, name, value, w.clock.now())
		must.Do(w.t, err)
		todo = append(todo, state.PutSecret(&s))
	}
	for len(todo) > 0 {
		batch := txn.FirstBatch(todo)
		w.commit(store.Txn{Puts: batch})
		todo = todo[len(batch):]
	}
}

// commit writes directly to the store, bypassing the leader, and waits until the view includes the commit.
func (w *fixture) commit(t store.Txn) {
	w.t.Helper()
	at, err := w.engine.Store.Commit(w.t.Context(), t)
	must.Do(w.t, err)
	must.Do(w.t, errOf2(w.source.WaitRevision(w.t.Context(), at)))
}

func (w *fixture) groupKey(j *joiner, group string) seal.GroupKey {
	w.t.Helper()
	key, err := seal.OpenRecipientGroup(*w.view().Keyring.Groups[group], j.id(), j.sealing)
	must.Do(w.t, err)
	return key
}

// wantReadable checks that a node can decrypt the given secrets of the proxies' group in the current view.
func (w *fixture) wantReadable(when string, j *joiner, values map[string][]byte) {
	w.t.Helper()
	v := w.view().Keyring
	key, err := seal.OpenRecipientGroup(*v.Groups[keyring.GroupProxies], j.id(), j.sealing)
	for name, want := range values {
		var got []byte
		if s := v.Secrets[keyring.GroupProxies+"/"+name]; s != nil && err == nil {
			got, err = seal.OpenSecret(key, *s)
		}
		if err != nil || !bytes.Equal(got, want) {
			w.t.Errorf("%s: node %s decrypts secret %s as %.20q (error %v), want the stored value",
				when, j.body.Name, name, got, err)
			return
		}
	}
}

// openedBy counts the secrets that a group key can decrypt.
func (w *fixture) openedBy(key seal.GroupKey) (count int) {
	for _, s := range w.view().Keyring.Secrets {
		if _, err := seal.OpenSecret(key, *s); err == nil {
			count++
		}
	}
	return count
}

// holdReencryption fails the commits that re-encrypt secrets after a rotation of the proxies' group key,
// until release is called.
func (w *fixture) holdReencryption() (release func()) {
	w.engine.setCommitHook(func(t store.Txn) (bool, error) {
		puts := func(key string) bool {
			return slices.ContainsFunc(t.Puts, func(e store.Entry) bool { return strings.HasPrefix(e.Key, key) })
		}
		if len(t.Puts) > 10 && puts(state.SecretPath(keyring.GroupProxies, "")) &&
			!puts(state.SecretPath(keyring.GroupProxies, keyring.SecretHandoff)) {
			return false, fault.New(fault.Unavailable, "the test holds this commit back")
		}
		return false, nil
	})
	return func() { w.engine.setCommitHook(nil) }
}

func (w *fixture) revokeNode(j *joiner) {
	w.t.Helper()
	must.Do(w.t, errOf3(w.Provision.Revoke(w.t.Context(), "admin/ana",
		&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, Value: j.id()})))
}

func (w *fixture) awaitNewKey(without *joiner) {
	w.t.Helper()
	waittest.Eventually(w.t, "the proxies' group has a key that the removed node cannot decrypt", func() bool { return !w.opens(without, keyring.GroupProxies) })
}

func (w *fixture) awaitReencryption(group string) {
	w.t.Helper()
	waittest.Eventually(w.t, "the group's earlier keys are deleted",
		func() bool { return len(w.view().Keyring.Groups[group].EarlierKeys) == 0 })
}

// joinedUpgraded is like joined, but the node supports all features.
func (w *fixture) joinedUpgraded(name string, roles ...iapmeshv1.Role) *joiner {
	w.t.Helper()
	j := newJoiner(w.t, w.boot, name, "eu-west", roles...)
	j.body.Features = feature.All().Names()
	must.Do(w.t, errOf2(w.Provision.Join(w.t.Context(), j.attempt())))
	must.Do(w.t, errOf2(w.Provision.Confirm(w.t.Context(), j.id())))
	return j
}

func (w *fixture) setSecret(name string, value []byte) error {
	return errOf2(w.Secrets.SetSecret(w.t.Context(), "admin/ana", name, value))
}

func TestTwoThousandSecretsStayReadableDuringRevocations(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	w := newFixture(t)
	stop := w.lead(w.Controller)
	w.runs(w.firstNode, feature.All().Names())
	first, next, stays := w.joinedUpgraded("web-1"), w.joinedUpgraded("web-2"), w.joinedUpgraded("web-3")
	successor := w.joinedUpgraded("ctl-2", iapmeshv1.Role_ROLE_CONTROL)
	waittest.Eventually(w.t, "ctl-2 is a member of the proxies' group", func() bool { return w.opens(successor, keyring.GroupProxies) })

	values := appSecrets("app-", secrets.MaxSecrets-1)
	w.fill(keyring.GroupProxies, values)
	set := func(name, value string) *keyring.Secret {
		must.Do(t, w.setSecret(name, []byte(value)))
		values[keyring.UserSecret(name)] = []byte(value)
		return w.view().Keyring.Secrets[keyring.GroupProxies+"/"+keyring.UserSecret(name)]
	}
	set("last", "the 2,000th")
	wantKind(t, "one more", w.setSecret("more", []byte("x")), fault.Exhausted, "2001 secrets; the limit is 2000")

	w.holdReencryption()
	var stolen []seal.GroupKey
	for _, revoked := range []*joiner{first, next} {
		key := w.groupKey(revoked, keyring.GroupProxies)
		stolen = append(stolen, key)
		w.revokeNode(revoked)
		w.awaitNewKey(revoked)
		if w.openedBy(key) < 1000 {
			t.Fatal("the old key decrypts fewer than 1000 secrets, want the re-encryption still in progress")
		}
		if _, err := seal.OpenSecret(key, *set("app-999", "after "+revoked.body.Name)); err == nil {
			t.Errorf("revoked node %s can decrypt a secret that was written after its revocation", revoked.body.Name)
		}
		w.wantReadable("after a revocation", stays, values)
	}

	late := w.joinedUpgraded("web-4")
	w.wantReadable("after its join", late, values)
	must.Do(t, secrets.Check(w.view().Keyring, seal.Member{Node: late.id(), Key: late.sealing}))

	stop()
	var commits atomic.Int32
	w.engine.setCommitHook(func(store.Txn) (bool, error) {
		if commits.Add(1)%4 == 0 {
			w.wantReadable("between two commits", late, values)
		}
		return false, nil
	})
	w.configure(func(c *control.Config) { c.Secrets = seal.Member{Node: successor.id(), Key: successor.sealing} })
	defer w.lead(w.Controller)()

	w.awaitReencryption(keyring.GroupProxies)
	w.wantReadable("at the end", late, values)
	for _, key := range stolen {
		if count := w.openedBy(key); count > 0 {
			t.Errorf("stolen key %v still decrypts %d secrets, want 0", key, count)
		}
	}
}

func TestNewSecretIsNotEncryptedToRevokedNodesKey(t *testing.T) {
	t.Parallel()
	const proxies, controls = keyring.GroupProxies, keyring.GroupControl
	for name, c := range map[string]struct {
		group string
		write func(*fixture) error
	}{
		"an administrator's": {proxies, func(w *fixture) error { return w.setSecret("new", []byte("x")) }},
		"the key of a new CA": {controls, func(w *fixture) error {
			return errOf3(w.Secrets.RotateAuthority(w.t.Context(), "admin/ana", false))
		}},
		"a restored one": {proxies, func(w *fixture) error {
			w.fill(proxies, appSecrets("app-", 1))
			saved := w.saved()
			w.commit(store.Txn{Deletes: []string{state.SecretPath(proxies, keyring.UserSecret("app-0"))}})
			return errOf3(w.Restores.Restore(w.t.Context(), "admin/ana", w.signed(saved)))
		}},
		"the key for SAML": {proxies, func(w *fixture) error {
			v := *w.view()
			v.Config = &resource.Configuration{
				Providers: map[string]*resource.IdentityProvider{"okta": {SAML: resource.SAML{MetadataURL: "x"}}}}
			return w.Secrets.MakeSAMLKey(w.t.Context(), &v)
		}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := newFixture(t)
			// The leader's periodic tasks do not rotate any key here, because they first wait ten ticks for another
			// control node to report its clock.
			w.configure(func(c *control.Config) { c.Tick = patience })
			w.start().joined(w.boot, "ctl-2", "eu-west", iapmeshv1.Role_ROLE_CONTROL)
			revoked := w.joined(w.boot, "ctl-3", "eu-west", iapmeshv1.Role_ROLE_CONTROL, iapmeshv1.Role_ROLE_PROXY)
			stolen := w.groupKey(revoked, c.group)

			w.revokeNode(revoked)
			must.Do(t, c.write(w))
			if count := w.openedBy(stolen); count > 0 {
				t.Errorf("the revoked node's key decrypts %d secrets, want 0", count)
			}
		})
	}
}

// A leader of release 0.2 erases a group's earlier keys when it adds a member, and it may stay the leader
// for a long time.
func TestUndecryptableCertificatesDoNotBlockReadiness(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	stop := w.lead(w.Controller)
	waittest.Eventually(w.t, "the first node can decrypt the proxies' group", func() bool { return w.opens(w.firstNode, keyring.GroupProxies) })

	files := map[string][]byte{}
	for i := range 150 {
		files[acmeSitePath(i)+".crt"], files[acmeSitePath(i)+".key"] = []byte("certificate"), []byte("key")
	}
	w.fill(keyring.GroupProxies, files)

	release := w.holdReencryption()
	must.Do(t, errOf2(w.Secrets.RotateRecipientGroup(t.Context(), "admin/ana", keyring.GroupProxies)))
	stop()
	release()

	group := *w.view().Keyring.Groups[keyring.GroupProxies]
	group.EarlierKeys = nil
	w.commit(store.Txn{Puts: []store.Entry{state.PutRecipientGroup(&group)}})
	must.Do(t, secrets.Check(w.view().Keyring, w.Secrets.Member))

	defer w.lead(w.Controller)()
	waittest.Eventually(w.t, "the certificates that cannot be decrypted are deleted", func() bool {
		return w.view().Keyring.Secrets[group.Name+"/"+acmeSitePath(149)+".key"] == nil
	})
}

// The limit of about 150 certificates is far more than fits in one commit.
func TestRevocationReencryptsManyCertificates(t *testing.T) {
	t.Parallel()
	w := start(t)
	revoked := w.joined(w.boot, "ctl-2", "eu-west", iapmeshv1.Role_ROLE_CONTROL, iapmeshv1.Role_ROLE_PROXY)
	old := w.joined(w.boot, "old", "eu-west")
	const account = "acme:acme:ca:users:ops:ops.key"
	users, files, notes := appSecrets("app-", 64), map[string][]byte{},
		map[string][]byte{account: []byte("account")}
	for i := range 160 {
		files[acmeSitePath(i)+".crt"], files[acmeSitePath(i)+".key"] = make([]byte, 2700), make([]byte, 230)
		notes[acmeSitePath(i)+".json"] = []byte("{}")
	}
	w.fill(keyring.GroupProxies, users)
	w.fill(keyring.GroupProxies, files)
	w.fill(keyring.GroupControl, notes)

	put := func(name string, size int) error {
		return w.Secrets.PutACME(t.Context(), keyring.GroupProxies, name, make([]byte, size), false)
	}
	wantKind(t, "one more certificate", put(acmeSitePath(160)+".crt", 60<<10), fault.Exhausted, "Use wildcards")
	files[acmeSitePath(0)+".crt"] = make([]byte, 30<<10)
	must.Do(t, put(acmeSitePath(0)+".crt", 30<<10)) // renewing an existing certificate is allowed

	release := w.holdReencryption()
	stolen := []seal.GroupKey{w.groupKey(revoked, keyring.GroupProxies), w.groupKey(revoked, keyring.GroupControl)}
	w.revokeNode(revoked)
	w.awaitNewKey(revoked)
	w.wantReadable("in the middle", old, users)
	w.wantReadable("in the middle", old, files)

	release()
	waittest.Eventually(w.t, "the control group has a key that the revoked node cannot decrypt", func() bool { return !w.opens(revoked, keyring.GroupControl) })
	w.awaitReencryption(keyring.GroupProxies)
	w.awaitReencryption(keyring.GroupControl)

	w.wantReadable("at the end", old, files)
	if count := w.openedBy(stolen[0]) + w.openedBy(stolen[1]); count > 0 {
		t.Errorf("the revoked node's keys still decrypt %d secrets, want 0", count)
	}
	for name := range notes {
		if stays := w.view().Keyring.Secrets[keyring.GroupControl+"/"+name] != nil; stays != (name == account) {
			t.Fatalf("secret %s is kept = %t, want only the account key kept: a certificate is replaced only if its metadata is deleted",
				name, stays)
		}
	}
	if used := w.view().FeaturesInUse(); len(used) > 0 {
		t.Errorf("features in use = %q, want none", used)
	}
}

func TestDamagedSecretDoesNotBlockRotation(t *testing.T) {
	t.Parallel()
	w := start(t)
	proxy := w.joined(w.boot, "web-1", "eu-west")
	values := appSecrets("app-", 3)
	w.fill(keyring.GroupProxies, values)
	stolen, whole := w.groupKey(proxy, keyring.GroupProxies), w.view().Keyring

	for _, name := range []string{keyring.UserSecret("a-damaged"), acmeSitePath(0) + ".crt"} {
		w.commit(store.Txn{Puts: []store.Entry{state.PutSecret(&keyring.Secret{RecipientGroup: keyring.GroupProxies,
			Name: name, Version: stolen.Version(), Ciphertext: make([]byte, 80)})}})
	}
	if secrets.CheckSince(whole, w.view().Keyring, w.Secrets.Member) == nil {
		t.Error("CheckSince returned nil, want an error for the damaged secrets")
	}

	w.revokeNode(proxy)
	w.awaitNewKey(proxy)
	w.wantReadable("beside a damaged one", w.firstNode, values)
	if w.openedBy(stolen) > 0 || w.view().Keyring.Secrets[keyring.GroupProxies+"/"+acmeSitePath(0)+".crt"] != nil {
		t.Error("the old key still decrypts a secret, or the damaged certificate was not deleted")
	}

	must.Do(t, w.setSecret("a-damaged", []byte("repaired")))
	w.awaitReencryption(keyring.GroupProxies)
}

func TestSnapshotTakenDuringRotationRestoresAllSecrets(t *testing.T) {
	t.Parallel()
	w := start(t)
	values := appSecrets("app-", 250)
	w.fill(keyring.GroupProxies, values)

	release := w.holdReencryption()
	must.Do(t, errOf2(w.Secrets.RotateRecipientGroup(t.Context(), "admin/ana", keyring.GroupProxies)))
	saved := w.saved()
	release()
	w.awaitReencryption(keyring.GroupProxies)

	var paths []string
	for name := range values {
		paths = append(paths, state.SecretPath(keyring.GroupProxies, name))
	}
	for batch := range slices.Chunk(paths, store.MaxOps) {
		w.commit(store.Txn{Deletes: batch})
	}

	must.Do(t, errOf3(w.Restores.Restore(t.Context(), "admin/ana", w.signed(saved))))
	w.wantReadable("after the restore", w.firstNode, values)
}

func TestTotalSizeOfSecretsIsLimited(t *testing.T) {
	t.Parallel()
	w := start(t)
	w.runs(w.firstNode, feature.All().Names())
	values := map[string][]byte{}
	for i := range secrets.MaxSecretsBytes/seal.MaxSecret - 1 {
		values[keyring.UserSecret(fmt.Sprint("large-", i))] = make([]byte, seal.MaxSecret)
	}
	w.fill(keyring.GroupProxies, values)

	wantKind(t, "too large", w.setSecret("more", make([]byte, seal.MaxSecret)), fault.Exhausted, "delete secret")
	must.Do(t, w.setSecret("more", make([]byte, seal.MaxSecret/2)))

	// User secrets do not use up the space for certificates. The rotation must also respect the size limit of
	// a commit.
	must.Do(t, w.Secrets.PutACME(t.Context(), keyring.GroupProxies, acmeSitePath(0)+".crt", make([]byte, 3000), false))
	must.Do(t, errOf2(w.Secrets.RotateRecipientGroup(t.Context(), "admin/ana", keyring.GroupProxies)))
}
