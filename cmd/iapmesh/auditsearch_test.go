package main

import (
	"net/http"
	"strings"
	"testing"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// noWarning matches standard error if it contains nothing but the notice about a slow call.
const noWarning = `\A(?:waiting.*\n)*\z`

func TestAuditSearchByKeyNameCoversAllKeysWithThatName(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	line := newCommandLine(t, mesh)
	mesh.UseKey("store", iapmeshv1.Role_ROLE_AGGREGATOR)
	mesh.AddNode("store", "aggregator")
	snapshot := mesh.Save("before")

	leaked := mesh.UseKey("edge", iapmeshv1.Role_ROLE_PROXY)
	successor := mesh.RotateKey(leaked).ID
	mesh.RevokeKey(leaked, iapmeshv1.Cascade_CASCADE_KEEP)
	mesh.RevokeKey(successor, iapmeshv1.Cascade_CASCADE_KEEP)
	if err := mesh.TryJoin("intruder", "edge"); err == nil {
		t.Fatal("a node joined with a revoked key, want it refused")
	}
	line.eventually([]string{"1 join refused"}, "trace", "key", leaked)

	reissued := mesh.IssueKey("edge", nil).ID
	line.eventuallyStderr(0, "omits 2 unrelated keys", "trace", "key", "edge")

	want := []string{"action=key.issue", "action=key.rotate", "action=key.revoke", "deny  key/" + leaked,
		"key=" + successor, "key=" + reissued}
	line.eventually(want, "query", "audit", "--key", "edge")
	line.eventually(want, "query", "audit", "edge")
	line.eventuallyStderr(0, noWarning, "query", "audit", "--key", "edge")

	out := line.eventually([]string{reissued}, "query", "audit", "--key", reissued)
	if strings.Contains(out, leaked) {
		t.Errorf("a search by key ID also shows another key of the same name, want only the reissued key:\n%s", out)
	}

	// A restore without a surviving control plane loses the keys that are newer than the snapshot. Only
	// the second aggregator's copy of the log remembers them.
	line.eventually(want, "query", "audit", "--key", "edge", "--aggregator", "store-1")
	region := mesh.In("eu-west")
	region.Stop()
	region.Rebootstrap(snapshot)
	region.Start()
	mesh.Confirm()
	if kept := mesh.Keys("edge"); len(kept) > 0 {
		t.Fatalf("keys named edge after the restore = %v, want none", kept)
	}
	line.eventually(want, "query", "audit", "--key", "edge")
	line.eventually(want, "query", "audit", "edge")
}

func TestAuditQueryFiltersByUserAndKind(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	line, region := newCommandLine(t, mesh), mesh.In("eu-west")
	ana := region.SignIn("ana@example.com")
	region.Serves(ana, http.StatusOK)
	mesh.Block(ana.Subject)
	mesh.Unblock(ana.Subject)
	mesh.RotateKey(mesh.IssueKey("edge", nil).ID)

	line.eventually([]string{"bytes out", "route=echo", "action=revoke.user", "action=revocation.lift"},
		"query", "audit", "--user", "ana@example.com")
	line.eventually([]string{"action=key.issue", "action=key.rotate", "action=revoke.user"},
		"query", "audit", "--kind", "change")
	if out := line.eventually([]string{"action="}, "query", "audit", "--kind", "admin"); strings.Contains(out, "action=key.rotate") {
		t.Errorf("--kind admin shows a key rotation, want it omitted:\n%s", out)
	}

	line.eventuallyStderr(0, noWarning, "query", "audit", "--kind", "change", "--region", "eu-west")
	line.eventuallyStderr(0, `warning: unknown kind "signin": did you mean "sign_in"`,
		"query", "audit", "--kind", "signin")
	line.eventuallyStderr(0, `warning: unknown region "eu-wset": did you mean "eu-west"`,
		"query", "audit", "--region", "eu-wset", "-o", "json")
}
