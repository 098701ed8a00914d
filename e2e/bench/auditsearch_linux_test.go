package bench_test

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/node/access"
)

// auditSearch is one search in the report. ask runs a command or opens a page, and checks the result.
type auditSearch struct {
	name  string
	aim   time.Duration
	times int
	ask   func(a *auditor, round int)
}

// The report compares each search whose name starts with pathSearch with userSearch.
const (
	userSearch = "newest 100 of a user"
	pathSearch = "a path that "
)

func auditSearches() []auditSearch {
	const quick, page = 100 * time.Millisecond, 200 * time.Millisecond
	return []auditSearch{ // Searches of the last hour come first, because that hour empties as time passes.
		{"console: overview", page, 3, (*auditor).overview},
		{"console: audit page", page, 6, (*auditor).auditPage},
		{"console: traffic and its records", time.Second, 4, (*auditor).trafficPage},
		{"by request id", quick, 9, (*auditor).byRequest},
		{"by session id", quick, 9, (*auditor).bySession},
		{"explain", quick, 9, (*auditor).explain},
		{"newest 100", quick, 9, (*auditor).newest},
		{userSearch, quick, 9, (*auditor).byUser},
		{"newest 100 of a route", quick, 9, (*auditor).byRoute},
		{pathSearch + "nobody requested", quick, 9, (*auditor).byAbsentPath},
		{pathSearch + "is busy", quick, 9, (*auditor).byBusyPath},
		{pathSearch + "is under a busy one", quick, 9, (*auditor).byDeepPath},
		{pathSearch + "is in a URL", quick, 9, (*auditor).byURL},
		{"one second in the past", quick, 9, (*auditor).oneSecond},
		{"key lineage of 24 hours", page, 9, (*auditor).lineageOfADay},
		{"key lineage of most of the log", page, 9, (*auditor).lineageOfMost},
		{"diff of the busiest route", 2 * time.Second, 3, (*auditor).diff},
	}
}

// cost is the CPU time of one search, in ms. The nodes' idle use is subtracted.
type cost struct{ aggregator, control, command float64 }

// auditor searches a company's audit log and records the cost of each search.
type auditor struct {
	*company
	random      *rand.Rand
	browser     *dev.Browser
	idle        cores
	costs       []cost    // costs of the current search
	overviewDue time.Time // until this time, the console shows cached figures
}

// measure records the cost of f, which returns the CPU time of its own command.
func (a *auditor) measure(f func() time.Duration) {
	began, aggregator, control := time.Now(), a.aggregator.CPU(), a.control.CPU()
	command := f()
	<-time.After(50 * time.Millisecond) // include garbage collection and the closing of connections
	took := float64(time.Since(began))
	ms := func(used time.Duration, idle float64) float64 { return max(float64(used)-idle*took, 0) / 1e6 }
	a.costs = append(a.costs, cost{ms(a.aggregator.CPU()-aggregator, a.idle.aggregator),
		ms(a.control.CPU()-control, a.idle.control), ms(command, 0)})
}

// command measures a command, and returns its output.
func (a *auditor) command(args ...string) (out string) {
	a.T.Helper()
	var started *exec.Cmd
	admin := a.CommandLine
	admin.Start = func(cmd *exec.Cmd) error {
		started = cmd
		return cmd.Start()
	}
	a.measure(func() time.Duration {
		out = admin.Run(append(args, "-o", "json")...)
		return started.ProcessState.UserTime() + started.ProcessState.SystemTime()
	})
	return out
}

func (a *auditor) decode(out string, into any) {
	a.T.Helper()
	if err := json.Unmarshal([]byte(out), into); err != nil {
		a.T.Fatalf("parse the command's JSON output: %v: %.500s", err, out)
	}
}

func (a *auditor) anyRequest() request { return a.ledger[a.random.IntN(len(a.ledger))] }

// count returns how many requests in the ledger match.
func (a *auditor) count(fits func(request) bool) (n int) {
	for _, r := range a.ledger {
		if fits(r) {
			n++
		}
	}
	return n
}

// query runs audit query and expects the newest matching requests: all of them, or as many as fit within
// the limit. The mesh's own records, such as sign-ins, can be among the results.
func (a *auditor) query(limit int, fits func(request) bool, args ...string) {
	a.T.Helper()
	found := recordsIn(a.T, a.command(append([]string{"query", "audit", "-n", strconv.Itoa(limit)}, args...)...))
	slices.SortFunc(found, func(x, y audit.Record) int { return x.Time.Compare(y.Time) })

	var got, want []string
	for _, r := range slices.Backward(found) {
		if strings.HasPrefix(r.SourceIP, "10.") {
			got = append(got, r.RequestID)
		}
	}
	for _, r := range slices.Backward(a.ledger) {
		if limit > 0 && len(found) == limit && len(want) == len(got) {
			break
		}
		if fits(r) {
			want = append(want, r.requestID())
		}
	}

	if len(got) == 0 || !slices.Equal(got, want) {
		a.T.Errorf("query audit %s returned %d records, %d of them generated, want %d generated; request IDs:\n%.400s\nwant:\n%.400s",
			args, len(found), len(got), len(want), strings.Join(got, " "), strings.Join(want, " "))
	}
}

func (a *auditor) byRequest(round int) {
	q := a.anyRequest()
	id := q.requestID()
	if round%2 == 1 {
		id = id[:audit.ShortID]
	}
	a.query(100, func(r request) bool { return r.id[0] == q.id[0] && strings.HasPrefix(r.requestID(), id) },
		"--request", id)
}

func (a *auditor) bySession(int) {
	user := a.anyRequest().user
	a.query(100, func(r request) bool { return r.user == user }, "--session", a.actors[user].SessionID)
}

func (a *auditor) byUser(int) {
	user := a.anyRequest().user
	a.query(100, func(r request) bool { return r.user == user }, "--user", a.actors[user].Email)
}

func (a *auditor) byRoute(round int) {
	route := a.anyRequest().route
	if round == 0 {
		route = 0
	}
	a.query(100, func(r request) bool { return r.route == route }, "--route", companyRoute(int(route)))
}

func (a *auditor) byAbsentPath(int) {
	if found := recordsIn(a.T, a.command("query", "audit", "--path", "/admin")); len(found) > 0 {
		a.T.Errorf("query audit --path /admin returned %d records, want none", len(found))
	}
}

// byBusyPath searches for the API of the busiest route, which has thousands of different paths.
func (a *auditor) byBusyPath(int) {
	a.query(100, func(r request) bool { return r.route == 0 && strings.HasPrefix(r.path(), "/api/") },
		"--path", "/"+companyRoute(0)+"/api")
}

// anyItem returns the path of one numbered item in the busiest route's API, and a test for its requests.
func (a *auditor) anyItem() (path string, fits func(request) bool) {
	q := a.anyRequest()
	for q.route != 0 || q.item == 0 {
		q = a.anyRequest()
	}
	return "/" + companyRoute(0) + q.path(),
		func(r request) bool { return r.route == 0 && r.page == q.page && r.item == q.item }
}

func (a *auditor) byDeepPath(int) {
	path, fits := a.anyItem()
	a.query(100, fits, "--path", path)
}

func (a *auditor) byURL(int) {
	path, fits := a.anyItem()
	a.query(100, fits, "https://"+harness.MixedAppHost+path)
}

func (a *auditor) newest(int) { a.query(100, func(request) bool { return true }) }

func (a *auditor) oneSecond(int) {
	from := time.Unix(0, a.anyRequest().at).UTC().Truncate(time.Second)
	a.query(0, func(r request) bool { return r.at/1e9 == from.Unix() },
		"--since", from.Format(time.RFC3339), "--until", from.Add(time.Second).Format(time.RFC3339))
}

func (a *auditor) explain(round int) {
	q := a.anyRequest()
	for q.refused != (round%2 == 1) {
		q = a.anyRequest()
	}
	var e access.Explanation
	out := a.command("explain", q.requestID())
	if a.decode(out, &e); e.Record.RequestID != q.requestID() || e.Allowed == q.refused ||
		e.Again.Result != access.Same {
		a.T.Errorf("explain %+v = %s, want the request's own ID and decision, and the same decision on re-evaluation",
			q, out)
	}
}

// lineageOfADay queries the default time span of one day, or a little less. That span covers the whole of a
// smaller log.
func (a *auditor) lineageOfADay(round int) {
	a.lineage(24*time.Hour - time.Duration(17*round)*time.Minute)
}

// lineageOfMost queries a span that starts inside the log at every size, which costs more than reading its
// packs whole.
func (a *auditor) lineageOfMost(round int) {
	a.lineage(time.Duration(len(a.ledger)) * betweenRequests / 100 * time.Duration(98-round))
}

func (a *auditor) lineage(since time.Duration) {
	var use struct {
		From, To time.Time
		Activity struct {
			Keys []struct {
				Decisions []struct {
					Route   string
					Records json.Number
				}
			}
		}
	}

	a.decode(a.command("trace", "key", a.allowed.Actor.ProvisioningKey, "--since",
		fmt.Sprintf("%.0fs", since.Seconds())), &use)
	from, to := use.From.UnixNano(), use.To.UnixNano()
	got, want := 0, a.count(func(r request) bool { return r.at >= from && r.at < to })
	want += 2 // a.allowed and a.refused
	for _, key := range use.Activity.Keys {
		for _, d := range key.Decisions {
			if n, err := d.Records.Int64(); err == nil && strings.HasPrefix(d.Route, companyRouteName) {
				got += int(n)
			}
		}
	}

	if got != want {
		a.T.Errorf("trace key from %s counts %d decisions, want %d", use.From, got, want)
	}
}

func (a *auditor) diff(round int) {
	methods := []string{http.MethodPost, http.MethodGet, "GET, POST"}[round%3]
	var result struct{ Access access.Preview }
	a.decode(a.command("diff", "-f", a.Write("change.yaml", a.routeThatRefuses(0, "DELETE, "+methods))), &result)
	want := min(access.RequestsDecided, 2+a.count(func(r request) bool { return r.route == 0 }))
	if p := result.Access; p.Requests != want || len(p.Losses) == 0 || len(p.Losses[0].Users) == 0 ||
		p.Losses[0].Users[0].Requests == 0 {
		a.T.Errorf("diff evaluated %d requests, want %d and users who lose access to some of them: %s %s",
			p.Requests, want, p.Headline, p.Notes)
	}
}

// page measures a console page, which must show how many records of the last hour match. fits selects the
// generated requests, and early selects the mesh's own records, of which there may be a few more by now.
func (a *auditor) page(path, heading string, fits func(request) bool, early func(audit.Record) bool) string {
	a.T.Helper()
	var text string
	var figure []string
	began, pattern := time.Now(), regexp.MustCompile(`([\d,]+) `+heading)
	a.measure(func() time.Duration {
		harness.Eventually(a.T, harness.DoneWithin, path+" has its figures", func() error {
			text = a.bodyOf(a.browser.Get(a.T.Context(), "https://"+companyConsole+path))
			if figure = pattern.FindStringSubmatch(text); figure == nil {
				return fmt.Errorf("no %q in %s", heading, harness.Tail(text, 40))
			}
			return nil
		})
		return 0
	})

	ended := time.Now()
	hourBefore := func(end time.Time) int {
		from := end.Add(-time.Hour).UnixNano()
		n := a.count(func(r request) bool { return r.at >= from && fits(r) })
		for _, r := range a.early {
			if r.Time.UnixNano() >= from && early(r) {
				n++
			}
		}
		return n
	}

	least, most := hourBefore(ended), hourBefore(began)
	if early(audit.Record{}) {
		most += 50 // node starts, the console sign-in and similar records
	}
	if n, err := strconv.Atoi(strings.ReplaceAll(figure[1], ",", "")); err != nil || n < least || n > most {
		a.T.Errorf("%s shows %q, want a count from %d to %d", path, figure[0], least, most)
	}
	return text
}

func isRefusal(r audit.Record) bool { return r.Decision == audit.Deny }

// overview measures the overview page. It first waits until the console's cached figures have expired; see
// Cache.Get in node/console/internal/web.
func (a *auditor) overview(int) {
	<-time.After(time.Until(a.overviewDue))
	began := time.Now()
	a.page("/", "requests were refused in the last hour", func(r request) bool { return r.refused }, isRefusal)
	a.overviewDue = time.Now().Add(max(10*time.Second, 5*time.Since(began)))
}

// trafficPage opens a route's charts, and the audit page with the filters for errors and devices.
func (a *auditor) trafficPage(round int) {
	page := []struct{ path, want string }{
		{"/access/route/" + companyRoute(0) + "?period=24h", "Traffic in the last 24 hours"},
		{"/audit?from=all&answer=errors", "in the whole log"},
		{"/audit?from=all&answer=rate-limited", "in the whole log"},
		{"/audit?from=all&device=laptops/lost", "No entries for the device"},
	}[round%4]

	a.measure(func() time.Duration {
		text := a.bodyOf(a.browser.Get(a.T.Context(), "https://"+companyConsole+page.path))
		if !strings.Contains(text, page.want) {
			a.T.Errorf("page %s does not contain %q", page.path, page.want)
		}
		return 0
	})
}

// auditPage opens the audit page, without a filter in some rounds and with one in others.
func (a *auditor) auditPage(round int) {
	path, heading := "/audit", `records\. Each entry`
	fits, early := func(request) bool { return true }, func(audit.Record) bool { return true }
	switch round {
	case 1:
		path, fits = "/audit?answer=deny", func(r request) bool { return r.refused }
		early = func(r audit.Record) bool { return r.Decision == audit.Deny }
	case 3:
		path = "/audit?route=" + companyRoute(0)
		fits = func(r request) bool { return r.route == 0 }
		early = func(r audit.Record) bool {
			return r.Route == companyRoute(0) || slices.Contains(auditfacts.Of(&r).ChangedRoutes, companyRoute(0))
		}
	}

	text := a.page(path, heading, fits, early)
	for _, r := range slices.Backward(a.ledger) {
		if fits(r) {
			if !strings.Contains(text, "/requests/"+r.requestID()) {
				a.T.Errorf("%s lacks the newest request, %s", path, r.requestID())
			}
			return
		}
	}
}
