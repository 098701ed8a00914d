package service_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/service"
)

// newMeshWithRemoteKeys returns a platform that serves its keys over HTTPS, a mesh with a service that
// trusts it, and a function that signs tokens of that service.
func newMeshWithRemoteKeys(t *testing.T) (*platform, *mesh, func(changes map[string]any) string) {
	t.Helper()
	p := newPlatform(t, "first")
	issuer := p.serve()
	m := newMesh(t, "kind: Service\nname: job\ntokens:\n- issuer: "+issuer+"\n  claims: {team: a}\n  ca: |\n      "+
		p.ca()+"\n")
	return p, m, func(changes map[string]any) string {
		claims := claimsAt(t, m.clock(), `{"iss": "`+issuer+`", "aud": "https://shop.example.com", "team": "a"}`, changes)
		return p.sign(claims)
	}
}

func TestIssuerKeysAreFetchedOnlyForMatchingTokens(t *testing.T) {
	t.Parallel()
	p, m, token := newMeshWithRemoteKeys(t)
	v := m.verifier()
	verify := func(what, token string, ok bool, fetches int64) {
		t.Helper()
		if _, err := m.verify(v, host, token); (err == nil) != ok || p.fetches.Load() != fetches {
			t.Errorf("token %s: got error %v after %d key fetches, want %d fetches and accepted: %v",
				what, err, p.fetches.Load(), fetches, ok)
		}
	}

	verify("of another team", token(map[string]any{"team": "b"}), false, 0)
	verify("for another site", token(map[string]any{"aud": "https://other.example.com"}), false, 0)
	verify("the first", token(nil), true, 1)
	verify("the second", token(map[string]any{"jti": "2"}), true, 1)

	p.id = "second"
	verify("with a new key, too soon", token(nil), false, 1)
	m.later(10 * time.Second)
	verify("with a new key", token(nil), true, 2)
	p.id = "first"
	verify("with the old key, too soon", token(nil), false, 2)
}

// The withdrawn key may have been stolen, so even a token that is already in the cache must be refused.
func TestTokenSignedWithWithdrawnKeyIsRefused(t *testing.T) {
	t.Parallel()
	p, m, token := newMeshWithRemoteKeys(t)
	v, known := m.verifier(), token(nil)
	if _, err := m.verify(v, host, known); err != nil {
		t.Fatal(err)
	}

	p.id = "second"
	m.later(10 * time.Second)
	if _, err := m.verify(v, host, token(nil)); err != nil { // this fetches the keys
		t.Fatal(err)
	}

	if _, err := m.verify(v, host, known); !fault.Is(err, fault.Unauthenticated) {
		t.Errorf("token signed with the withdrawn key: got error %v, want Unauthenticated", err)
	}
}

func TestCheckSaysWhyKeysCannotBeFetched(t *testing.T) {
	t.Parallel()
	p, m, _ := newMeshWithRemoteKeys(t)
	s := m.config.Services["job"]
	if got := service.Check(t.Context(), s); got != nil {
		t.Errorf("Check while the platform is up = %q, want no warning", got)
	}

	p.down.Store(true)
	if got := service.Check(t.Context(), s); len(got) != 1 || !strings.HasSuffix(got[0], "answers 502") {
		t.Errorf("Check while the platform is down = %q, want one warning that ends with \"answers 502\"", got)
	}
}

func TestCachedKeysStayValidForDayWhilePlatformIsDown(t *testing.T) {
	t.Parallel()
	p, m, token := newMeshWithRemoteKeys(t)
	p.down.Store(true)
	v := m.verifier()
	if _, err := m.verify(v, host, token(nil)); !fault.Is(err, fault.Unavailable) {
		t.Errorf("before any keys were fetched: got error %v, want Unavailable", err)
	}

	p.down.Store(false)
	m.later(10 * time.Second)
	if _, err := m.verify(v, host, token(nil)); err != nil {
		t.Error(err)
	}

	p.down.Store(true)
	m.later(24*time.Hour - time.Second)
	if _, err := m.verify(v, host, token(nil)); err != nil {
		t.Errorf("within a day of the last fetch: got error %v, want none", err)
	}

	m.later(time.Second)
	if _, err := m.verify(v, host, token(nil)); !fault.Is(err, fault.Unavailable) {
		t.Errorf("a day after the last fetch: got error %v, want Unavailable", err)
	}
}

func TestKeysAreFetchedBeforeTheFirstToken(t *testing.T) {
	t.Parallel()
	p, m, token := newMeshWithRemoteKeys(t)
	v := m.verifier()
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan error)
	go func() { ended <- v.Run(ctx) }()

	<-p.asked
	if _, err := m.verify(v, host, token(nil)); err != nil || p.fetches.Load() != 1 {
		t.Errorf("first token: got error %v after %d key fetches, want no error and 1 fetch", err, p.fetches.Load())
	}

	cancel()
	if err := <-ended; err != nil {
		t.Error(err)
	}
}

func TestInFlightCallEndsWhenServiceLosesAccess(t *testing.T) {
	t.Parallel()
	p := newPlatform(t, "key")
	yaml := strings.Replace(deployServiceYAML("keys: '"+p.keys()+"'"), "name: deploy", "name: deploy\ngroups: [ci]", 1)
	for name, tc := range map[string]struct {
		change func(m *mesh)
		want   string // part of the expected error; empty if the call continues
	}{
		"nothing":                {func(m *mesh) { m.apply(yaml) }, ""},
		"another service":        {func(m *mesh) { m.apply(yaml + "---\nkind: Service\nname: other\n") }, ""},
		"the service is removed": {func(m *mesh) { m.apply("") }, "belongs to no service"},
		"another repository": {func(m *mesh) { m.apply(strings.Replace(yaml, "octo-repo", "other", 1)) },
			`claim repository: "octo-org/octo-repo" fits no service`},
		"another key": {func(m *mesh) { m.apply(strings.Replace(yaml, `"kid":"key"`, `"kid":"new"`, 1)) },
			"belongs to no service"},
		"another name":               {func(m *mesh) { m.apply(strings.Replace(yaml, "name: deploy", "name: new", 1)) }, "has changed"},
		"another group":              {func(m *mesh) { m.apply(strings.Replace(yaml, "[ci]", "[ci, b]", 1)) }, "has changed"},
		"it is revoked":              {func(m *mesh) { m.revoke("service/deploy", m.clock(), false) }, "was revoked"},
		"it was revoked long before": {func(m *mesh) { m.revoke("service/deploy", m.now.Add(-time.Hour), false) }, ""},
		"it is blocked":              {func(m *mesh) { m.revoke("service/deploy", m.now.Add(-time.Hour), true) }, "was blocked"},
		"another one is revoked":     {func(m *mesh) { m.revoke("service/other", m.clock(), false) }, ""},
		"the token expires":          {func(m *mesh) { m.later(2 * time.Hour) }, "expired"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := newMesh(t, yaml)
			v, token := m.verifier(), p.sign(claimsAt(t, m.now, gitHub, nil))
			s, err := m.verify(v, host, token)
			if err != nil {
				t.Fatal(err)
			}

			tc.change(m)
			if err := v.Holds(m.view, s); tc.want == "" && err != nil || tc.want != "" && (!fault.Is(err,
				fault.Unauthenticated) || !strings.Contains(err.Error(), tc.want)) {
				t.Errorf("Holds for the open call: got error %v, want %q (empty means no error)", err, tc.want)
			}

			if tc.want == "has changed" {
				return
			}
			if _, err := m.verify(v, host, token); (err == nil) != (tc.want == "") {
				t.Errorf("Verify for a new call: got error %v, want %q (empty means no error)", err, tc.want)
			}
		})
	}
}

func (m *mesh) revoke(subject string, at time.Time, block bool) {
	m.records.Revocations[keyring.RevokeSubject][subject] = &keyring.Revocation{Kind: keyring.RevokeSubject,
		Value: subject, At: at, Block: block}
	m.publishView()
}

// Several Kubernetes clusters can have the same issuer. Only the signing key distinguishes them.
func TestPlatformsWithSameIssuerAreDistinguishedByKey(t *testing.T) {
	t.Parallel()
	east, west, third := newPlatform(t, "key"), newPlatform(t, "key"), newPlatform(t, "key")
	of := func(name string, p *platform) string {
		return "kind: Service\nname: " + name + "\ntokens:\n- issuer: https://kubernetes.default.svc.cluster.local\n" +
			"  claims: {kubernetes.io.namespace: my-namespace}\n  keys: '" + p.keys() + "'\n---\n"
	}
	m := newMesh(t, of("east", east)+of("west", west))

	for name, p := range map[string]*platform{"east": east, "west": west} {
		s, err := m.verify(m.verifier(), host, p.sign(claimsAt(t, m.now, kubernetes, nil)))
		if err != nil || s.Identity.Subject != "service/"+name {
			t.Errorf("token of cluster %s: session %+v, error %v; want the service of the same name", name, s, err)
		}
	}

	if _, err := m.verify(m.verifier(), host, third.sign(claimsAt(t, m.now, kubernetes, nil))); err == nil ||
		errors.Is(err, service.ErrNotOurs) {
		t.Errorf("token of a third cluster: got error %v, want a refusal other than ErrNotOurs", err)
	}
}

func TestKeyFetchFailureDoesNotMatchTokenToBroaderService(t *testing.T) {
	t.Parallel()
	p := newPlatform(t, "key")
	issuer := p.serve()
	m := newMesh(t, "kind: Service\nname: all\ntokens:\n- issuer: "+issuer+"\n  claims: {team: a}\n  keys: '"+p.keys()+
		"'\n---\nkind: Service\nname: forks\ntokens:\n- issuer: "+issuer+"\n  claims: {team: a, fork: true}\n  ca: |\n      "+
		p.ca()+"\n")
	const claims = `{"aud": "https://shop.example.com", "team": "a"}`
	v := m.verifier()
	fork := p.sign(claimsAt(t, m.now, claims, map[string]any{"iss": issuer, "fork": true}))

	p.down.Store(true)
	if s, err := m.verify(v, host, fork); !fault.Is(err, fault.Unavailable) {
		t.Errorf("fork token while the keys cannot be fetched: session %+v, error %v; want Unavailable", s, err)
	}
	if _, err := m.verify(v, host, p.sign(claimsAt(t, m.now, claims, map[string]any{"iss": issuer}))); err != nil {
		t.Errorf("token of the service with inline keys: got error %v, want none", err)
	}

	p.down.Store(false)
	m.later(10 * time.Second)
	if s, err := m.verify(v, host, fork); err != nil || s.Identity.Subject != "service/forks" {
		t.Errorf("fork token after the keys were fetched: session %+v, error %v; want service/forks", s, err)
	}
}

func TestServiceWithMostMatchingClaimsWins(t *testing.T) {
	t.Parallel()
	p := newPlatform(t, "key")
	of := func(name, claims string) string {
		return "kind: Service\nname: " + name + "\ntokens:\n- issuer: https://token.actions.githubusercontent.com\n" +
			"  claims: {repository: octo-org/octo-repo" + claims + "}\n  keys: '" + p.keys() + "'\n---\n"
	}
	token := p.sign(claimsAt(t, time.Date(2026, 12, 1, 12, 0, 0, 0, time.UTC), gitHub, nil))

	m := newMesh(t, of("all", "")+of("main", ", ref: refs/heads/main")+of("other", ", ref: refs/heads/x, actor: octocat"))
	if s, err := m.verify(m.verifier(), host, token); err != nil || s.Identity.Subject != "service/main" {
		t.Errorf("Verify = %+v, error %v; want service/main", s, err)
	}

	m.apply(of("main", ", ref: refs/heads/main") + of("prod", ", environment: prod"))
	if _, err := m.verify(m.verifier(), host, token); !fault.Is(err, fault.Unauthenticated) ||
		!strings.Contains(err.Error(), "the services main and prod") {
		t.Errorf("two services with equally many claims: got error %v, want an Unauthenticated error that names main and prod",
			err)
	}
}
