package signins_test

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func (c *cluster) listSessions(req *iapmeshv1.ListSessionsRequest) *iapmeshv1.ListSessionsResponse {
	c.t.Helper()
	resp, err := c.currentLeader().ListSessions(c.t.Context(), req)
	if err != nil {
		c.t.Fatal(err)
	}
	return resp
}

func TestOldestSessionIsFoundBeyondTheFirstPage(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	synctest.Test(t, func(t *testing.T) {
		const others = 10_000
		c := newCluster(t)
		oldest, _ := c.signIn(ana, false)
		time.Sleep(time.Second)
		for i := range others {
			c.signIn(fmt.Sprint("okta/u", i), false)
		}

		c.elect(1)
		first := c.listSessions(&iapmeshv1.ListSessionsRequest{})
		if len(first.Sessions) != others || first.Total != others+1 {
			t.Errorf("first page without a filter: %d of %d sessions, want 10000 of 10001", len(first.Sessions), first.Total)
		}

		c.scanCount = 0
		for _, req := range []*iapmeshv1.ListSessionsRequest{{Name: ana}, {Name: "ANA@example.com"}, {Name: oldest},
			{Search: "Ana@"}, {PageToken: first.NextPageToken}, {Skip: others}} {
			got := c.listSessions(req)
			if len(got.Sessions) != 1 || got.Sessions[0].SessionId != oldest || got.NextPageToken != "" {
				t.Errorf("ListSessions(%v): %d sessions, next page token %q; want only the oldest session and no token",
					req, len(got.Sessions), got.NextPageToken)
			}
		}
		if users, err := c.currentLeader().RelatedUsers(t.Context(), ana); err != nil || len(users) != 1 || c.scanCount != 0 {
			t.Errorf("RelatedUsers = %v, error %v, after %d full scans; want 1 user and no scan", users, err, c.scanCount)
		}
	})
}

func TestSessionPaginationSurvivesChangesAndElections(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		var want, got []string
		for range 7 {
			id, _ := c.signIn(ana, false)
			want = append(want, id)
		}
		slices.Sort(want)

		req := &iapmeshv1.ListSessionsRequest{PageSize: 2}
		for page := range 4 {
			resp := c.listSessions(req)
			for _, s := range resp.Sessions {
				got = append(got, s.SessionId)
			}
			req.PageToken = resp.NextPageToken

			time.Sleep(time.Second)
			c.signIn("okta/bob", false)
			if err := c.currentLeader().End(t.Context(), got[len(got)-1]); err != nil {
				t.Fatal(err)
			}
			c.elect((page + 1) % 2)
		}
		if !slices.Equal(got, want) || req.PageToken != "" {
			t.Errorf("sessions from all pages = %v, last page token %q; want %v and no token", got, req.PageToken, want)
		}

		counts := c.listSessions(&iapmeshv1.ListSessionsRequest{Search: "bob@", CountSince: state.Stamp(time.Now())}).Counts
		if counts.Sessions != 7 || counts.Users != 2 || counts.NewMatches != 1 {
			t.Errorf("counts = %v, want 7 sessions, 2 users and 1 new match", counts)
		}
		if n := c.listSessions(&iapmeshv1.ListSessionsRequest{Region: "elsewhere"}).Total; n != 0 {
			t.Errorf("sessions in another region = %d, want 0", n)
		}
	})
}

// signInSeveral signs in n users, three per virtual second, and returns their session IDs in list order.
func (c *cluster) signInSeveral(n int) (ids []string) {
	for i := range n {
		c.signIn(fmt.Sprint("okta/u", i), false)
		if i%3 == 2 {
			<-time.After(time.Second)
		}
	}
	return sessionIDs(c.listSessions(nil))
}

func sessionIDs(resp *iapmeshv1.ListSessionsResponse) (ids []string) {
	for _, s := range resp.Sessions {
		ids = append(ids, s.SessionId)
	}
	return ids
}

func TestPagingThroughAllSessionsScalesLinearly(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const sessions = 200
		c := newCluster(t)
		c.signInSeveral(sessions)

		for _, search := range []string{"", "u1"} {
			want := sessionIDs(c.listSessions(&iapmeshv1.ListSessionsRequest{Search: search}))
			before := c.currentLeader().ListChecks()

			var got []string
			req := &iapmeshv1.ListSessionsRequest{Search: search, PageSize: 10}
			for more := true; more; more = req.PageToken != "" {
				resp := c.listSessions(req)
				got, req.PageToken = append(got, sessionIDs(resp)...), resp.NextPageToken
				if resp.Total != uint64(len(want)) {
					t.Errorf("search %q: the total is %d after %d sessions, want %d", search, resp.Total, len(got), len(want))
				}
			}

			if len(want) < 100 || !slices.Equal(got, want) {
				t.Errorf("search %q: sessions from all pages = %v, want %v (at least 100)", search, got, want)
			}
			// Two counts, one pass for the pages, and a little overlap between pages.
			if checks := c.currentLeader().ListChecks() - before; checks < sessions || checks > 4*sessions {
				t.Errorf("search %q: %d validations for %d sessions, want 1 to 4 per session", search, checks, sessions)
			}
		}
	})
}

func TestLastSessionPageHasTheCurrentTotal(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		ids := c.signInSeveral(7)
		first := c.listSessions(&iapmeshv1.ListSessionsRequest{PageSize: 2})
		if err := c.currentLeader().End(t.Context(), ids[6]); err != nil {
			t.Fatal(err)
		}

		last := c.listSessions(&iapmeshv1.ListSessionsRequest{PageToken: first.NextPageToken})
		if !slices.Equal(sessionIDs(last), ids[2:6]) || last.Total != 6 {
			t.Errorf("last page = %v, want the third to sixth session and a total of 6", last)
		}

		counted := c.listSessions(&iapmeshv1.ListSessionsRequest{PageToken: first.NextPageToken, PageSize: 2,
			CountSince: state.Stamp(time.Now())})
		if counted.Total != 6 || counted.Counts.Sessions != 6 {
			t.Errorf("page with counts = %v, want a total and a count of 6", counted)
		}
	})
}

func TestScanSessionsYieldsValidSessionsNewestFirst(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.signIn("okta/expired", false)
		expiry := c.listSessions(nil).Sessions[0].EndsAt.AsTime()

		time.Sleep(time.Until(expiry) + keyring.Skew - time.Second) // proxies accept its tokens until then
		older, _ := c.signIn(ana, false)
		time.Sleep(time.Second)
		newer, _ := c.signIn("okta/bob", false)

		sessions, err := c.currentLeader().ScanSessions(t.Context())
		if err != nil {
			t.Fatal(err)
		}

		var got []string
		for e := range sessions {
			got = append(got, e.ID)
		}
		if want := []string{newer, older}; !slices.Equal(got, want) {
			t.Errorf("ScanSessions = %v, want %v", got, want)
		}
	})
}

func TestConsentsAreFilteredAndPaged(t *testing.T) {
	t.Parallel()
	c := newGrantFixture(t)
	c.mustUseGrant(c.newAuthorizationCode())
	c.mustUseGrant(c.newAuthorizationCode())

	first := c.listSessions(&iapmeshv1.ListSessionsRequest{Consents: true, PageSize: 1})
	rest := c.listSessions(&iapmeshv1.ListSessionsRequest{Consents: true, PageToken: first.NextPageToken})
	if len(first.Consents) != 1 || len(rest.Consents) != 1 || first.Consents[0].Id == rest.Consents[0].Id {
		t.Fatalf("consent pages = %v and %v, want one distinct consent on each", first, rest)
	}
	for name, want := range map[string]int{ana: 2, "okta/bob": 0, rest.Consents[0].Id: 1} {
		if got := c.listSessions(&iapmeshv1.ListSessionsRequest{Consents: true, Name: name}); len(got.Consents) != want {
			t.Errorf("consents for the name %s = %v, want %d", name, got, want)
		}
	}
}

func TestDamagedRecordIsAnErrorNotAnEmptyList(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	c.signIn(ana, false)
	for key := range c.records {
		c.records[key] = []byte("damaged")
	}
	c.elect(1)

	if list, err := c.currentLeader().ListSessions(t.Context(), &iapmeshv1.ListSessionsRequest{Name: ana}); err == nil {
		t.Errorf("ListSessions with damaged records = %v, want an error", list)
	}
	if users, err := c.currentLeader().KnownUsers(t.Context()); err == nil {
		t.Errorf("KnownUsers with damaged records = %v, want an error", users)
	}
}

func FuzzSessionPageToken(f *testing.F) {
	for _, seed := range []string{"1.a", "-9223372036854775808.a", "1.", "x", "1.a,7", "9223372036854775807.a,7", "1.a,"} {
		f.Add(seed)
	}
	c := newCluster(f)
	c.signIn(ana, false)
	f.Fuzz(func(t *testing.T, token string) {
		resp, err := c.currentLeader().ListSessions(t.Context(), &iapmeshv1.ListSessionsRequest{PageToken: token})
		if !fault.Is(err, fault.Invalid) && resp.GetTotal() != 1 {
			t.Errorf("ListSessions = %v, error %v; want an Invalid error or a total of 1", resp, err)
		}
	})
}
