package bench_test

import (
	"encoding/base64"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"text/tabwriter"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/mdm"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const (
	scaleRoutes    = 1000
	scaleSCIMToken = "the-scim-token-of-the-benchmark-provider"

	// Performance targets, which apply to the largest number of users.
	targetGrowth  = 2      // factor by which a query about one user may slow down from the smallest size
	targetStart   = 10_000 // ms
	targetPage    = 1000   // ms
	targetPreview = 2000   // ms
	targetDiff    = 10_000 // ms
	targetMemory  = 1000   // MB
)

// userFigure is one cell of the report.
type userFigure struct {
	name    string
	value   float64
	target  float64 // 0 means no target
	perUser bool    // whether targetGrowth applies instead of target
}

// TestUserScale measures a mesh for each number of users in IAPMESH_USERS, and fails if a result is wrong
// or a target is missed. See "Many users" in docs/performance.md.
//
// The mesh has one control node, an aggregator and three proxies, and no audit records of these users. In
// `make bench-users`, ROWS selects among renewals, queries, lists (the queries that read all users) and
// failover; startup and memory are always measured. The failover adds two voters, waits until they are
// idle, and kills the leader with SIGKILL.
//
// With 200,000 users, these targets are missed: the peak memory, the leader's startup, the slower device
// pages, the console's previews, and the diff in which all users lose access. The memory after startup, the
// failover, the /access page and the diff that affects no user meet their targets.
func TestUserScale(t *testing.T) {
	var sizes []int
	for _, text := range strings.Fields(os.Getenv("IAPMESH_USERS")) {
		n, err := strconv.Atoi(text)
		if err != nil || n < 1000 {
			t.Fatalf("invalid size %q in USERS: want a number of at least 1000", text)
		}
		sizes = append(sizes, n)
	}
	if len(sizes) == 0 {
		t.Skip("make bench-users runs this test")
	}
	slices.Sort(sizes)
	rows := must.Get(regexp.Compile(os.Getenv("IAPMESH_ROWS")))
	t.Setenv("GOGC", "") // the nodes inherit this variable

	var columns [][]userFigure
	for _, users := range sizes {
		t.Run(strconv.Itoa(users), func(t *testing.T) {
			b := startUserBench(t, users)
			switch {
			case rows.MatchString("queries"):
				b.askAboutOneUser()
				browser := b.openViewersConsole()
				b.openPages(browser)
				b.askAboutAllUsers(browser)
			case rows.MatchString("lists"):
				b.askAboutAllUsers(b.openViewersConsole())
			}
			b.memory("peak", "VmHWM")
			if rows.MatchString("failover") {
				b.failOver()
			}
			columns = append(columns, b.figures)
		})
	}
	if len(columns) == len(sizes) {
		reportUserFigures(t, sizes, columns)
	}
}

func reportUserFigures(t *testing.T, sizes []int, columns [][]userFigure) {
	var text strings.Builder
	table := tabwriter.NewWriter(&text, 0, 0, 2, ' ', 0)
	fmt.Fprint(table, "users")
	for _, users := range sizes {
		fmt.Fprintf(table, "\t%d", users)
	}
	fmt.Fprintln(table, "\ttarget")

	for row, f := range columns[len(columns)-1] {
		fmt.Fprint(table, f.name)
		for _, column := range columns {
			fmt.Fprintf(table, "\t%.1f", column[row].value)
		}
		if f.perUser {
			f.target = targetGrowth * columns[0][row].value
		}
		if f.target == 0 {
			fmt.Fprintln(table, "\t")
			continue
		}

		fmt.Fprintf(table, "\t%.1f\n", f.target)
		if f.value > f.target {
			t.Errorf("%s: %.1f, want at most %.1f", f.name, f.value, f.target)
		}
	}
	table.Flush()
	t.Logf("\n%s", &text)
}

// userBench is a company mesh whose store was seeded with one sign-in per user.
type userBench struct {
	*company
	seeded  int
	figures []userFigure
}

// scaleRoute returns route i. Routes rotate through several kinds of rule, because each kind partitions the
// users differently.
func (c *company) scaleRoute(i int) string {
	teams := fmt.Sprintf("{groups: [%s, %s, %s]}", seededTeam(i), seededTeam(i+1), seededTeam(i+2))
	rules := []string{
		"allow: [{groups: [dev/staff]}]",
		"allow: [" + teams + "]",
		"allow: [{domains: [example.com]}]\ndeny: [" + teams + "]",
		"allow: [" + teams + ", {emails: [" + seededEmail(i) + "]}]",
	}
	return strings.Replace(c.Route(companyRoute(i), "/"+companyRoute(i), ""), rules[0], rules[i%len(rules)], 1)
}

func startUserBench(t *testing.T, users int) *userBench {
	b := &userBench{company: startCompanyNodes(t, harness.Binary(t)), seeded: users}
	b.Run("set", "secret", "scim", "--file", b.Write("scim", scaleSCIMToken))
	resources := []string{strings.Replace(b.withConsole(), "\noidc:", "\nscim_token: {secret: scim}\noidc:", 1)}
	resources[0] = strings.Replace(resources[0], "\nregions:", "\ndevice_url: https://device.localhost:1\nregions:", 1)
	resources = append(resources,
		fmt.Sprintf("{kind: DeviceAuthority, name: laptops, ca: %q}\n", must.Get(mdm.New("Laptops")).PEM()))
	for i := range scaleRoutes {
		resources = append(resources, b.scaleRoute(i))
	}
	b.Run("apply", "-f", b.Write("mesh.yaml", strings.Join(resources, "---\n")), "--wait")

	b.control.Stop()
	b.seedUsers(users)
	b.control.Start(harness.Binary(t))
	b.IsHealthy()
	b.prints(seededEmail(0), "get", "sessions", seededEmail(0))
	harness.Eventually(t, harness.ReadyWithin, "the leader accepts a SCIM deactivation", func() error { return b.deactivate(users - 1) })

	b.add(userFigure{name: "start of the leader, ms", target: targetStart, value: b.control.CPU().Seconds() * 1000})
	b.memory("after its start", "VmRSS")
	return b
}

func (b *userBench) add(f userFigure) {
	b.T.Logf("%s: %.1f", f.name, f.value)
	b.figures = append(b.figures, f)
}

func (b *userBench) memory(when, field string) {
	b.add(userFigure{name: "memory of the leader, " + when + ", MB", target: targetMemory,
		value: harness.ProcessStatus(b.T, b.control.Cmd.Process.Pid, field) * 1024 / 1e6})
}

// usedCPU returns the CPU time of the control node plus that of all commands that have exited.
func (c *company) usedCPU() time.Duration {
	var commands syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_CHILDREN, &commands); err != nil {
		c.T.Fatal(err)
	}
	return c.control.CPU() + time.Duration(commands.Utime.Nano()+commands.Stime.Nano())
}

// measure runs do for several rounds, and reports the median CPU time as the figure f.
func (b *userBench) measure(f userFigure, rounds int, do func(round int)) {
	var times []float64
	for round := range rounds {
		before := b.usedCPU()
		do(round)
		times = append(times, (b.usedCPU()-before).Seconds()*1000)
	}
	f.name, f.value = f.name+", ms", harness.Median(times)
	b.add(f)
}

func (b *userBench) prints(want string, args ...string) {
	b.T.Helper()
	if out, err := b.Try(args...); !strings.Contains(out, want) {
		b.T.Fatalf("iapmesh %s does not print %q: %v\n%s", strings.Join(args, " "), want, err, harness.Tail(out, 30))
	}
}

func (b *userBench) deactivate(user int) error {
	client := dev.Client(b.ClientConfig(b.proxies[0].Dial))
	defer client.CloseIdleConnections()
	r, err := http.NewRequest(http.MethodPost, "https://"+harness.MixedSignInHost+"/.iapmesh/providers/dev/scim/v2/Users",
		strings.NewReader(fmt.Sprintf(`{"userName": %q, "active": false}`, seededEmail(user))))
	if err != nil {
		return err
	}
	r.Header.Set("Authorization", "Bearer "+scaleSCIMToken)

	resp, err := client.Do(r)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusCreated {
		return fmt.Errorf("SCIM answered %s", resp.Status)
	}
	return nil
}

// askAboutOneUser measures the commands that concern a single user. It blocks users first, because blocks
// give the status more to check.
func (b *userBench) askAboutOneUser() {
	const rounds, blocked, deactivated = 15, 100, 200
	b.measure(userFigure{name: "revoke user EMAIL --block", perUser: true}, rounds, func(i int) {
		b.prints("blocked user", "revoke", "user", seededEmail(blocked+i), "--block", "--reason", "benchmark")
	})
	b.measure(userFigure{name: "get sessions USER", perUser: true}, rounds, func(i int) {
		b.prints(seededEmail(i), "get", "sessions", seededEmail(i))
	})
	b.measure(userFigure{name: "access USER", perUser: true}, rounds, func(i int) {
		b.prints(seededEmail(i)+" can access", "access", seededEmail(i))
	})
	b.measure(userFigure{name: "SCIM deactivation", perUser: true}, rounds, func(i int) {
		if err := b.deactivate(deactivated + i); err != nil {
			b.T.Fatal(err)
		}
	})

	b.hasNoSession(blocked)
	b.hasNoSession(deactivated)
}

func (b *userBench) hasNoSession(user int) {
	b.T.Helper()
	if _, err := b.Try("get", "sessions", seededEmail(user)); !strings.Contains(fmt.Sprint(err), "no session") {
		b.T.Fatalf("get sessions %s: got error %v, want \"no session\" because the session has ended",
			seededEmail(user), err)
	}
}

func (b *userBench) openViewersConsole() *http.Client {
	b.actors = []audit.Actor{{Email: harness.UserName(0) + "@example.com"}}
	return b.openConsole().Client
}

func (b *userBench) openPages(browser *http.Client) {
	oldest := seededEmail(0)
	for _, page := range []struct{ path, want string }{
		{"/", "px-eu"},
		{"/access", companyRoute(0)},
		{"/access/route/" + companyRoute(0), oldest},
		{"/access/route/" + companyRoute(0) + "?period=24h", "Traffic in the last 24 hours"},
		{"/access/user?q=" + oldest, oldest + " can access"},
		{"/access/user?q=nobody@example.com", "No user, group or route"},
		{"/access/new", "Add a web application"},
		{"/access/route/" + companyRoute(0) + "/grant", "<datalist"},
		{"/access/route/" + companyRoute(0) + "/require", "Managed device"},
		{"/access/resources?kind=Route", companyRoute(0)},
		{"/access/resources/Route/" + companyRoute(0), "kind: Route"},
		{"/access/history", "Revision"},
		{"/access/providers", "OpenID Connect"},
		{"/sessions", "users are signed in"},
		{"/sessions?q=person000000", oldest},
		{"/sessions/block?user=" + oldest, "Block " + oldest},
		{"/sessions?user=" + oldest, oldest + " has 1 session"},
		{"/users", oldest},
		{"/users?q=person000000", oldest},
		{"/devices", oldest},
		{"/devices?user=" + oldest, oldest + " has 1 device"},
		{"/devices/block?device=laptops/" + seededDevice(0), "Used by " + oldest},
		{"/audit", "benchmark"},
		{"/audit?answer=errors", "--errors"},
	} {
		b.measure(userFigure{name: "console " + page.path, target: targetPage}, 5, func(int) {
			if body := b.bodyOf(browser.Get("https://" + companyConsole + page.path)); !strings.Contains(body, page.want) {
				b.T.Fatalf("page %s does not contain %q:\n%s", page.path, page.want, harness.Tail(body, 30))
			}
		})
	}
}

func (b *userBench) askAboutAllUsers(browser *http.Client) {
	last := seededEmail(b.seeded - 2)
	for _, change := range []struct{ name, field, want string }{
		{"no user is concerned", "timeout: 5s", "No one was found to gain or lose access"},
		{"one user loses", "deny: [{emails: [" + last + "]}]", "removes access to " + companyRoute(0) + " for 1 user"},
		// The console's viewer is a known user too.
		{"all users lose", "deny: [{domains: [example.com]}]", fmt.Sprintf("for %d known users", b.seeded+1)},
	} {
		yaml := b.scaleRoute(0) + change.field + "\n"
		form := url.Values{"again": {base64.StdEncoding.EncodeToString([]byte(yaml))}}
		b.measure(userFigure{name: "console preview: " + change.name, target: targetPreview}, 5, func(int) {
			body := b.bodyOf(browser.PostForm("https://"+companyConsole+"/access/change", form))
			loses := strings.Contains(body, "Who loses access")
			if !strings.Contains(body, change.want) || loses != strings.HasPrefix(change.field, "deny") {
				b.T.Fatalf("preview: want %q, and \"Who loses access\" only for a deny rule; got:\n%s",
					change.want, harness.Tail(body, 30))
			}
		})

		file := b.Write("change.yaml", yaml)
		b.measure(userFigure{name: "diff of one route: " + change.name, target: targetDiff}, 1, func(int) {
			b.prints(change.want, "diff", "-f", file)
		})
	}

	b.measure(userFigure{name: "access --route, all users"}, 1, func(int) {
		b.prints(last, "access", "--route", companyRoute(0), "--limit", strconv.Itoa(b.seeded))
	})
	b.measure(userFigure{name: "get sessions --all"}, 1, func(int) {
		b.prints(seededEmail(0), "get", "sessions", "--all")
	})
}
