package access_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/signin/directory"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// countingLeader is a fake leader that counts the users in its ListAccess responses.
type countingLeader struct {
	*fakeLeader
	sent int
}

func (l *countingLeader) Invoke(ctx context.Context, method string, req, resp any, _ ...grpc.CallOption) error {
	err := l.fakeLeader.Invoke(ctx, method, req, resp)
	if list, ok := resp.(*iapmeshv1.ListAccessResponse); ok {
		l.sent += len(list.Users)
	}
	return err
}

// remote returns a client that downloads users through the API, as the CLI does.
func (l *countingLeader) remote() *access.Mesh {
	m := l.client()
	m.API = l
	return m
}

// local returns a client that reads users from a local directory, as the console does. If err is not nil,
// loading the directory fails with it.
func (l *countingLeader) local(err error) *access.Mesh {
	m, users := l.client(), directory.UsersOf(l.lastSignIns)
	m.API = directory.LocalConn{ClientConnInterface: l, View: l.view,
		Directory: func(context.Context) (*directory.Users, error) { return users, err }}
	return m
}

func TestPreviewDownloadsUsersOnlyIfChangeAffectsThem(t *testing.T) {
	t.Parallel()
	const before = moreRoutes + `groups: [none]
--- {kind: Route, name: site, hosts: [site.example.com], upstreams: [{url: "http://10.0.1.1"}], allow: [{anyone: true}]}
--- {kind: Route, name: admin, hosts: [site.example.com], path: /admin, upstreams: [{url: "http://10.0.1.2"}]}
`
	for name, tc := range map[string]struct {
		old, next string
		concerned bool
	}{
		"a setting":            {"name: mesh", "name: mesh\ncontact: IT", false},
		"a certificate":        {"name: mesh", "name: mesh\ncertificates: [{secret: apps}]", false},
		"an unused schedule":   {"groups: [none]", "groups: [none]\n--- {kind: Schedule, name: late, time_zone: UTC, days: [mon], from: '20:00', to: '22:00'}", false},
		"a service's groups":   {"groups: [none]", "groups: [other]", false},
		"a title and timeout":  {"name: billing", "name: billing\ntitle: Billing\ntimeout: 5s", false},
		"a response header":    {"name: billing", "name: billing\nresponse_headers: {X-Team: finance}", false},
		"an upstream":          {"10.0.0.5", "10.0.0.55", false},
		"one more upstream":    {"10.0.0.5:8080}", "10.0.0.5:8080}, {url: http://10.0.0.55:8080}", false},
		"a rule":               {"[okta/finance]", "[okta/eng]", true},
		"a title and a rule":   {"allow: [{groups: [okta/finance]}", "title: Billing\nallow: [{groups: [okta/eng]}", true},
		"a tag":                {"name: billing", "name: billing\ntags: {team: finance}", true},
		"a schedule in use":    {"mon-fri", "mon-thu", true},
		"an upstream's region": {"10.0.0.5:8080}", "10.0.0.5:8080, region: eu-west}", true},
		"a TCP port":           {"10.0.0.8:5432", "10.0.0.8:5433", true},
		"a shared host":        {"10.0.1.2", "10.0.1.1", true},
		"a wildcard host":      {"10.0.0.6", "10.0.0.66", true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			l := &countingLeader{fakeLeader: leaderWithStaff(t, before)}
			l.log.records = []audit.Record{l.allowed()}

			change := l.dryRun(t, strings.Replace(before, tc.old, tc.next, 1))
			p, err := l.remote().Preview(t.Context(), change, access.RequestsDecided)
			must.Do(t, err)

			want := 0
			if tc.concerned {
				want = len(l.lastSignIns)
			}
			if l.sent != want || p.Users != len(l.lastSignIns) {
				t.Errorf("downloaded %d users, want %d; counted %d, want %d", l.sent, want, p.Users, len(l.lastSignIns))
			}
			if !tc.concerned && (p.Headline != "No one was found to gain or lose access" || len(p.Notes) > 0) {
				t.Errorf("preview = %+v, want no gain or loss of access and no notes", p)
			}
		})
	}
}

func TestPreviewOfServiceChangeReplaysRequestsWithoutUserDownload(t *testing.T) {
	t.Parallel()
	before := strings.Replace(routes, "[okta/finance]", "[okta/finance, service/jobs]", 1) +
		"--- {kind: Service, name: backup, groups: [jobs]}\n--- {kind: Service, name: cron, groups: [jobs]}\n"
	l := &countingLeader{fakeLeader: leaderWithStaff(t, before)}
	l.log.records = []audit.Record{l.allowed(),
		l.allowed(func(r *audit.Record) { r.Actor = audit.Actor{Subject: "service/backup"} })}

	change := l.dryRun(t, strings.Replace(before, "groups: [jobs]", "groups: [none]", 1))
	p, err := l.remote().Preview(t.Context(), change, access.RequestsDecided)
	must.Do(t, err)

	if p.Headline != "This change removes access to billing for 1 service" || p.Losses[0].Users[0].Requests != 1 ||
		p.Requests != 1 || len(p.Notes) > 0 || strings.Contains(p.How, "known user") || l.sent > 0 {
		t.Errorf("downloaded %d users, preview = %+v; want no download, and one service with one request losing billing",
			l.sent, p)
	}
}

// variedCompany returns a leader whose users differ in every attribute that a rule can read.
func variedCompany(t *testing.T, yaml string) *countingLeader {
	t.Helper()
	l := newLeader(t, yaml, "okta/u13")
	l.signInVariedUsers()
	for i, among := range []string{"", ".o.", "..", "stale..", ".o.", ""} {
		l.signIn(fmt.Sprintf("cut%d@example.com", i),
			identity.Identity{Subject: fmt.Sprint("okta/cut", i), Groups: []string{"okta/eng"}, GroupsAmong: among})
	}
	l.signIn("dan@example.com", identity.Identity{Subject: "okta/dan", Claims: map[string]string{"login": "dan"}})
	l.signIn("g@example.com", identity.Identity{Subject: "google/g"})

	view, err := state.Build([]store.Entry{state.PutAccessRequest(&iapmeshv1.AccessRequest{Id: "1", Group: "root",
		Epoch: 1, Requester: &iapmeshv1.AccessPerson{Subject: "okta/u1"}, EndsAt: state.Stamp(now.Add(time.Hour)),
		State: iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_APPROVED})}, l.view.Revision)
	must.Do(t, err)
	view.Keyring, view.Config, l.view = l.view.Keyring, l.view.Config, view

	for _, subject := range []string{"okta/u0", "okta/u1", "okta/u24", "okta/gone", "U0@example.com"} {
		l.log.records = append(l.log.records, l.allowed(func(r *audit.Record) { r.Actor.Subject = subject }))
	}
	return &countingLeader{fakeLeader: l}
}

func TestPreviewIsSameFromUserDirectoryAndFromDownloadedUsers(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	const all = "allow: [{authenticated: true}]"
	forbid := func(test string) string {
		return billingConfig(all, "forbid (principal is User, action, resource) when { principal has email && "+test+" };")
	}
	configs := map[string]string{
		"everyone":  billingConfig(all, ""),
		"groups":    billingConfig("allow: [{groups: [okta/eng]}], deny: [{groups: [okta/finance]}]", ""),
		"domains":   billingConfig("allow: [{domains: [example.org]}]", ""),
		"names":     billingConfig(all+", deny: [{emails: [u1@example.com, u5@example.com]}, {users: [okta/u7]}]", ""),
		"temporary": billingConfig("allow: [{groups: [temporary/root, okta/finance]}]", ""),
		"requesters": strings.Replace(billingConfig("allow: [{groups: [temporary/root, okta/finance]}]", ""),
			"[okta/eng, okta/auditors]", "[okta/auditors]", 1),
		"provider": strings.Replace(billingConfig(all, ""), "identity_providers: [okta]", "identity_providers: [google]", 1),
		"pattern":  forbid(`principal.email like "*1@*"`),
		"opaque":   forbid(`[principal.email].contains("u1@example.com")`),
	}

	const ssh = `upstreams: [{url: "ssh://10.0.0.5:22", host_key: ssh-ed25519 ` +
		`AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl}], ssh: {personal_accounts: `
	for name, source := range map[string]string{"by address": "domain: example.com", "by claim": "claim: login"} {
		configs["accounts "+name] = strings.Replace(billingConfig("allow: [{authenticated: true, accounts: [(own)]}]", ""),
			`upstreams: [{url: "http://10.0.0.5"}]`, ssh+"{provider: okta, "+source+"}}", 1)
	}

	for from, before := range configs {
		t.Run(from, func(t *testing.T) {
			t.Parallel()
			l := variedCompany(t, before)
			for to, after := range configs {
				change := l.dryRun(t, after)
				l.sent = 0
				got, err := l.local(nil).Preview(t.Context(), change, access.RequestsDecided)
				if err != nil || l.sent > 0 {
					t.Fatalf("preview of the change to %s: error %v, %d users downloaded; want no error and no download",
						to, err, l.sent)
				}

				want, err := l.remote().Preview(t.Context(), change, access.RequestsDecided)
				must.Do(t, err)
				if d := cmp.Diff(want, got); d != "" {
					t.Errorf("preview of the change to %s mismatch (-download +directory):\n%s", to, d)
				}
			}
		})
	}
}

func TestPreviewDownloadsUsersIfTheDirectoryIsUnavailable(t *testing.T) {
	t.Parallel()
	l := &countingLeader{fakeLeader: leaderWithStaff(t, routes)}
	change := l.dryRun(t, strings.Replace(routes, "okta/finance", "okta/hr", 1))

	p, err := l.local(fault.New(fault.Unavailable, "still loading")).Preview(t.Context(), change, 0)
	if err != nil || l.sent != len(l.lastSignIns) || len(p.Losses) != 1 || len(p.Losses[0].Users) != 1 {
		t.Errorf("downloaded %d users, preview = %+v, error %v; want all users downloaded and one user losing one route",
			l.sent, p, err)
	}
}

// allUsersLose returns a leader with the given number of users, each in ten groups, and a change that
// denies them all.
func allUsersLose(t testing.TB, users int) (*countingLeader, *iapmeshv1.ApplyResponse) {
	const allow = "allow: [{groups: [okta/staff]}]"
	l := newLeader(t, billingConfig(allow, ""))
	for i := range users {
		groups := []string{"okta/staff"}
		for g := range 9 {
			groups = append(groups, fmt.Sprint("okta/team", (i*7+g)%100))
		}
		l.signIn(fmt.Sprintf("u%06d@example.com", i),
			identity.Identity{Subject: fmt.Sprintf("okta/%x", uint32(i)*2654435761), Groups: groups})
	}
	return &countingLeader{fakeLeader: l}, l.dryRun(t, billingConfig(allow+", deny: [{domains: [example.com]}]", ""))
}

// Reading or classifying a user's identity takes about ten allocations, and listing the user takes one.
//
//nolint:paralleltest // AllocsPerRun counts the allocations of all goroutines
func TestPreviewFromDirectoryAllocatesAtMostTwicePerUser(t *testing.T) {
	allocations := func(users int) float64 {
		l, change := allUsersLose(t, users)
		m := l.local(nil)
		return testing.AllocsPerRun(1, func() {
			p, err := m.Preview(t.Context(), change, 0)
			if err != nil || len(p.Losses[0].Users) != users {
				t.Fatalf("Preview = %v, %v; want all %d users to lose access", p, err, users)
			}
		})
	}

	if perUser := (allocations(3000) - allocations(1000)) / 2000; perUser > 2 {
		t.Errorf("Preview makes %.1f allocations for each additional user, want at most 2", perUser)
	}
}

// BenchmarkPreviewAllUsersLose measures the part of the console's largest preview that grows with the
// number of users. Its budget is 1 s, half the target for the whole page (targetPreview in e2e/bench).
func BenchmarkPreviewAllUsersLose(b *testing.B) {
	l, change := allUsersLose(b, 200_000)
	m := l.local(nil)
	for b.Loop() {
		p, err := m.Preview(b.Context(), change, 0)
		if err != nil || !strings.HasPrefix(p.Losses[0].Who(), "200000 users") {
			b.Fatalf("Preview: error %v, affected %q; want 200000 users", err, p.Losses[0].Who())
		}
	}
}
