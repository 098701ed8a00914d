package control_test

import (
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestServiceKeyRotatesOnScheduleAndCannotJoinNodes(t *testing.T) {
	t.Parallel()
	w := start(t)
	day := 24 * time.Hour
	forService := func(r *iapmeshv1.IssueKeyRequest) {
		r.Name, r.Service, r.Grants, r.MaxUses = "", "ci-shop", nil, nil
		r.RotateEvery, r.RotateGrace, r.Rotator = durationpb.New(30*day), durationpb.New(day), "founder"
	}

	unknown := &iapmeshv1.IssueKeyRequest{PublicKey: public(newKey(t))}
	forService(unknown)
	_, _, err := w.Provision.IssueKey(t.Context(), "admin/ana", unknown)
	wantKind(t, "a service that is not defined", err, fault.NotFound, `there is no service "ci-shop"`)
	must.Do(t, errOf2(w.Apply(t.Context(), "admin/ana", apply(t, "kind: Service\nname: ci-shop\n"))))

	secret := w.issue(forService)
	_, err = w.Provision.Join(t.Context(), newJoiner(t, secret, "px", "eu-west").attempt())
	wantKind(t, "join", err, fault.Denied, "no node can join with it")
	node := w.joined(w.boot, "px", "eu-west")
	_, err = keyring.RebindNode(*w.view().Keyring.Nodes[node.id()], *w.key(secret.ID()), 0)
	wantKind(t, "bind a node to it", err, fault.Denied, "no node can join with it")

	w.clock.advance(30 * day)
	next, err := w.propose(w.firstNode, secret.ID())
	must.Do(t, err)
	must.Do(t, w.complete(w.firstNode, secret.ID(), next.ID()))
	for _, id := range []string{secret.ID(), next.ID()} {
		if k := w.key(id); k.Service != "ci-shop" || k.Name != "ci-shop" || k.CheckService(w.clock.now()) != nil {
			t.Errorf("key after the rotation = %+v, want a valid key of service ci-shop", k)
		}
	}

	w.clock.advance(day + 2*keyring.Skew)
	wantKind(t, "after the grace period", w.key(secret.ID()).CheckService(w.clock.now()), fault.Denied, "its successor")
}

func TestStatusWarnsBeforeServiceKeyExpires(t *testing.T) {
	t.Parallel()
	w := start(t)
	must.Do(t, errOf2(w.Apply(t.Context(), "admin/ana", apply(t, "kind: Service\nname: ci-shop\n"))))
	issue := func(name string, ttl time.Duration) {
		w.issue(func(r *iapmeshv1.IssueKeyRequest) {
			r.Name, r.Service, r.Grants, r.MaxUses, r.Ttl = name, "ci-shop", nil, nil, durationpb.New(ttl)
		})
	}
	issue("long", 90*24*time.Hour)

	warnings := func() string {
		status, err := w.Status(t.Context())
		must.Do(t, err)
		var out []string
		for _, a := range status.Warnings {
			if a.Kind == iapmeshv1.WarningKind_WARNING_KIND_OWNER_PROFILE { // the owner's profile expires at the same time as the key
				continue
			}
			out = append(out, a.Text+" "+a.Command)
		}
		return strings.Join(out, "\n")
	}

	w.pass(82 * 24 * time.Hour)
	issue("short", 24*time.Hour) // a short-lived key is meant to expire, and raises no warning
	if got := warnings(); got != "" {
		t.Errorf("warnings 8 days before the expiry = %q, want none", got)
	}

	w.pass(25 * time.Hour)
	if got := warnings(); !strings.Contains(got, "After that, calls from service ci-shop will be refused") ||
		!strings.HasSuffix(got, "iapmesh rotate key long") || strings.Contains(got, "\n") {
		t.Errorf("warnings 7 days before the expiry = %q, want a single one that suggests \"iapmesh rotate key long\"", got)
	}
}
