package access_test

import (
	"encoding/json"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/access"
)

const moreRoutes = routes + `---
kind: Route
name: vault
hosts: [vault.example.com]
upstreams: [{url: http://10.0.0.9:8080}]
identity_providers: [okta]
max_staleness: 3s
allow: [{authenticated: true, mfa: 15m}, {services: [backup]}]
---
kind: Service
name: backup
`

// groupsRecord returns the leader's audit record of ana's groups, dated now minus ago. She signed in six
// hours before now.
func groupsRecord(ago time.Duration, names ...string) audit.Record {
	return audit.Record{Kind: audit.KindGroups, Time: now.Add(-ago), Node: "c1",
		Detail: map[string]string{"amr": "pwd mfa", "auth_time": now.Add(-ago).Format(time.RFC3339)},
		Actor: audit.Actor{Subject: "okta/ana", Email: "ana@example.com", SessionID: "TEJRMFQ4AB", MintingNode: "n1",
			Groups: names, SignedInAt: now.Add(-6 * time.Hour), CheckedAt: now.Add(-ago)}}
}

func refused(reason string) func(*audit.Record) {
	return func(r *audit.Record) { r.Decision, r.Reason, r.Policies = audit.Deny, reason, nil }
}

func atVault(r *audit.Record) {
	r.Route, r.Host, r.Policies = "vault", "vault.example.com", []string{"vault#0"}
}

func TestExplainReplaysRecordedDecisionAndGivesReason(t *testing.T) {
	t.Parallel()
	record := newLeader(t, moreRoutes).allowed
	finance, eng := groupsRecord(6*time.Hour, "okta/finance"), groupsRecord(6*time.Hour, "okta/eng")
	invented := groupsRecord(2*time.Hour, "okta/eng")
	invented.Actor.MintingNode = "n2"
	byObjectID := groupsRecord(6*time.Hour, "okta/finance")
	byObjectID.Detail["groups_among"] = ".o."

	type records = []audit.Record
	for name, tc := range map[string]struct {
		records    records
		wantReplay access.Result
		wantText   string
	}{
		"allowed": {records{finance, record()}, access.Same, "ana@example.com was allowed to access billing: in the group finance"},
		"a check of a login": {records{record(func(r *audit.Record) {
			r.Actor, r.Detail = audit.Actor{}, map[string]string{audit.DetailLoginCheck: "doctor", "by": "admin/bob"}
		})}, access.NoPolicy, "admin/bob checked the mesh's login for billing"},
		"groups that changed later": {records{finance, groupsRecord(time.Minute, "okta/eng"), record()}, access.Same,
			"groups okta/finance"},
		"groups that had just changed": {records{finance, groupsRecord(70*time.Minute, "okta/eng"), record()}, access.Same,
			"groups okta/finance"},
		"groups that had changed long before": {records{finance, groupsRecord(4*time.Hour, "okta/eng"), record()},
			access.Different, "the request is refused: not in the group finance. The record says that it was allowed."},
		"groups that another proxy invented": {records{finance, invented, record(func(r *audit.Record) {
			r.Actor.CheckedAt = now.Add(-time.Hour)
		})}, access.Same, "groups okta/finance"},
		"a deny on a misnamed group": {records{byObjectID, record(refused("default deny"), func(r *audit.Record) {
			r.Path = "/admin/"
		})}, access.Same, "gets the same decision"},
		"no record of the groups": {records{record()}, access.Unknown, "does not say which groups the user was in"},
		"a refusal has them": {records{record(refused("default deny"), func(r *audit.Record) {
			r.Actor.Groups, r.Actor.SignedInAt = []string{"okta/eng", "…+2"}, now.Add(-2*time.Hour)
		})}, access.Same, "groups okta/eng, and 2 others"},
		"outside the hours": {records{groupsRecord(6*time.Hour, "okta/auditors"), record(refused("default deny"), func(r *audit.Record) {
			r.Time, r.Path = now.Add(-3*time.Hour), "/"
		})}, access.Same, `"asks":"during office (mon-fri, 09:00 to 18:00, Europe/Paris)","had":"Tuesday, 2026-11-24T06:00:00Z","met":false`},
		"a second factor that was new": {records{groupsRecord(65 * time.Minute), record(atVault)}, access.Same,
			"Now it would be refused: allowed only with a second factor in the last 15m0s."},
		"one that was old": {records{eng, record(atVault, refused("default deny"))}, access.Same, "They must sign in again"},
		"no record of it":  {records{record(atVault)}, access.Unknown, "does not say how the user signed in"},
		"allowed by an old view": {records{groupsRecord(65 * time.Minute), record(atVault, func(r *audit.Record) { r.ViewAgeMS = 3001 })},
			access.Different, "the route requires a view no older than 3s"},
		"a service": {records{record(atVault, func(r *audit.Record) {
			r.Actor, r.Policies = audit.Actor{Subject: "service/backup"}, []string{"vault#1"}
		})}, access.Same, "service/backup was allowed to access vault: as service backup"},
		"a TCP connection": {records{eng, record(func(r *audit.Record) {
			r.Route, r.Method, r.Host, r.Path, r.Policies = "db", "CONNECT", "db.example.com:5432", "", []string{"db#0"}
		})}, access.Same, "was allowed to access db: in the group eng"},
		"another provider": {records{record(refused("the session is of identity provider google, which …"), func(r *audit.Record) {
			r.Actor.Subject, r.Actor.SignedInAt = "google/7", now
		})}, access.Same, "signed in with google, which the route does not accept"},
		"a blocked user": {records{record(refused("an administrator has blocked this user"), func(r *audit.Record) {
			r.Kind = audit.KindSignIn
		})}, access.NoPolicy, "ana@example.com cannot sign in: an administrator has blocked this user"},

		"an invented allow": {records{eng, record()}, access.Different, "The record may be forged"},
		"an invented configuration": {records{finance, record(func(r *audit.Record) { r.Manifest = strings.Repeat("ab", 32) })},
			access.Unknown, "the mesh knows no configuration abababab"},
		"one of another time": {records{record(func(r *audit.Record) { r.Time = now.Add(-48 * time.Hour) })}, access.Unknown,
			"a configuration that was not in force at that time"},
		"a second record with the id": {records{finance, record(), record(refused("default deny"), func(r *audit.Record) {
			r.Node = "n2"
		})}, access.Different, "px-1 has another record with this request ID: allow ana@example.com"},
		"one of a revoked node": {records{finance, record(), record(refused("default deny"), func(r *audit.Record) {
			r.Node = "n3"
		})}, access.Same, "stolen has another record"},
		"only that one": {records{finance, record(func(r *audit.Record) { r.Node = "n3" })}, access.Same,
			"stolen wrote this record and is now revoked"},
		"the age of the view": {records{finance, record()}, access.Same, "had synced with the leader 100ms earlier"},
		"a longer id":         {records{finance, record(), record(func(r *audit.Record) { r.RequestID += "0" })}, access.Same, "was allowed"},
		"forged": {records{record(func(r *audit.Record) {
			r.Kind, r.Detail = audit.KindForged, map[string]string{"doubt": "it names another node"}
		})}, access.Unknown, "is forged: it names another node"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			l := newLeader(t, moreRoutes)
			l.log.records = tc.records

			e, err := l.client().Explain(t.Context(), requestID)
			if err != nil {
				t.Fatal(err)
			}

			all, _ := json.Marshal(e)
			if e.Again.Result != tc.wantReplay || !strings.Contains(string(all), tc.wantText) {
				t.Errorf("want replay result %s and the text %q, got explanation %s", tc.wantReplay, tc.wantText, all)
			}
		})
	}
}

func TestExplainReplaysEveryPathDecoding(t *testing.T) {
	t.Parallel()
	l := newLeader(t, routes+`--- {kind: Route, name: ci, hosts: [ci.example.com], identity_providers: [okta],
  upstreams: [{url: "http://10.0.0.9:80"}], allow_paths: [encoded_percent],
  allow: [{authenticated: true}], deny: [{paths: [/script/]}]}
`)
	l.log.records = []audit.Record{groupsRecord(6*time.Hour, "okta/eng"), l.allowed(refused("default deny"),
		func(r *audit.Record) {
			r.Route, r.Host, r.Path = "ci", "ci.example.com", "/%73cript/"
			r.Detail = map[string]string{"raw_path": "/%2573cript/"}
		})}

	e, err := l.client().Explain(t.Context(), requestID)
	if err != nil || e.Again.Result != access.Same {
		t.Errorf("Explain: error %v, explanation %+v; want the refusal reproduced", err, e)
	}
}

func TestExplainUsesLastSignInForCurrentDecision(t *testing.T) {
	t.Parallel()
	for want, blocked := range map[string][]string{"Now it would be refused: not in the group finance.": nil,
		"Now it would be refused: an administrator has blocked this user.": {"okta/ana"}} {
		l := newLeader(t, routes, blocked...)
		l.signIn("ana@example.com", identity.Identity{Subject: "okta/ana", Groups: []string{"okta/eng"}})
		l.log.records = []audit.Record{groupsRecord(6*time.Hour, "okta/finance"), l.allowed()}

		e, err := l.client().Explain(t.Context(), requestID[:8])
		if err != nil || e.Again.Result != access.Same || e.Today != (access.Answer{Result: access.Different, Text: want}) {
			t.Errorf("Explain: error %v, explanation %+v; want the same replayed decision and a different one today: %q",
				err, e, want)
		}
	}
}

func TestExplainRequiresUniqueRequestIDPrefix(t *testing.T) {
	t.Parallel()
	l := newLeader(t, routes)
	l.log.records = []audit.Record{l.allowed(), l.allowed(func(r *audit.Record) { r.RequestID = requestID[:8] + "00" })}
	for id, want := range map[string]fault.Kind{requestID[:8]: fault.Conflict, requestID[:7]: fault.Invalid,
		"00000000": fault.NotFound} {
		if _, err := l.client().Explain(t.Context(), id); !fault.Is(err, want) {
			t.Errorf("Explain(%s) returned error %v, want kind %s", id, err, want)
		}
	}
}

// A compromised proxy can write arbitrary decision records, and Explain and Preview must cope with them.
func FuzzRecords(f *testing.F) {
	l := newLeader(f, moreRoutes)
	l.signIn("ana@example.com", identity.Identity{Subject: "okta/ana", Groups: []string{"okta/finance"}})
	change := l.dryRun(f, strings.ReplaceAll(moreRoutes, "okta/finance", "okta/hr"))
	for _, r := range []audit.Record{l.allowed(), l.allowed(atVault, refused("stale: the view is 4s old")),
		l.allowed(func(r *audit.Record) { r.Host, r.Path, r.ViewAgeMS = "x:", "", 1<<63-1 }),
		l.allowed(func(r *audit.Record) { r.Actor = audit.Actor{Subject: "service/", Groups: []string{"…+"}} })} {
		f.Add(r.AppendJSON(nil))
	}

	f.Fuzz(func(t *testing.T, body []byte) {
		r, err := audit.Decode(body)
		if err != nil {
			return
		}

		r.RequestID = requestID
		l.log.records = []audit.Record{groupsRecord(6*time.Hour, "okta/finance"), r}
		e, err := l.client().Explain(t.Context(), requestID)
		if err != nil && !fault.Is(err, fault.NotFound) || err == nil && (e.Headline == "" || len(e.Headline) > 2000) {
			t.Errorf("Explain: error %v, explanation %+v; want NotFound or a headline of 1 to 2,000 bytes", err, e)
		}

		if _, err := l.client().Preview(t.Context(), change, 10); err != nil {
			t.Error(err)
		}
	})
}
