package e2e_test

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// user is a signed-in user on the office host, with a client for each proxy that shares the same session.
type user struct {
	name string
	to   map[*server]*http.Client
}

// traffic is the load that runs during faults: users browse, and an administrator writes and blocks users.
// It records everything that the cluster has acknowledged.
type traffic struct {
	cluster *wideCluster
	users   int // number of users who have signed in so far
	// checksWarnings makes each scenario check that the mesh warns about the fault, which can take a minute.
	checksWarnings bool

	mu      sync.Mutex
	served  []string // IDs of requests that were answered with 200
	written []string // names of users whose revocation was acknowledged
	blocked []*user  // users whose block the command reported as in force everywhere
}

// client returns an HTTP client that connects from the host named from, and sends all requests to one
// proxy.
func (w *wideCluster) client(from string, s *server, jar http.CookieJar) *http.Client {
	at := s.host.Address().String()
	c := dev.Client(dev.Config{
		CA: w.ca.Pool(), Hosts: map[string]string{appHost: at, signInHost: at}, Dial: w.network.Host(from).Dial,
		Timeout: 10 * time.Second, NoRedirects: true,
	})
	c.Jar = jar
	return c
}

// signsIn signs a new user in at one proxy.
func (tr *traffic) signsIn(at *server) *user {
	w := tr.cluster
	w.T.Helper()
	u := &user{name: harness.UserName(tr.users), to: map[*server]*http.Client{}}
	tr.users++

	ip := at.host.Address().String()
	browser := dev.NewBrowser(dev.Config{
		CA: w.ca.Pool(), Hosts: map[string]string{appHost: ip, signInHost: ip}, Dial: w.network.Host("office").Dial,
		Timeout: harness.RequestWithin,
	})
	defer browser.Client.CloseIdleConnections()
	harness.Eventually(w.T, harness.DoneWithin, u.name+" signs in at "+at.name, func() error {
		page, err := browser.SignIn(w.T.Context(), "https://"+appHost+"/", u.name+"@example.com", harness.UserSecret)
		if err == nil && page.StatusCode != http.StatusOK {
			err = fmt.Errorf("%s answers %s", page.Request.URL.Host, page.Status)
		}
		return err
	})

	for _, s := range w.servers {
		if s.isProxy() {
			u.to[s] = w.client("office", s, browser.Client.Jar)
		}
	}
	return u
}

// asks requests a page from one proxy, and records the request ID if it was served.
func (tr *traffic) asks(ctx context.Context, u *user, s *server) (status int, err error) {
	return tr.opens(ctx, u.to[s], "/page")
}

func (tr *traffic) opens(ctx context.Context, c *http.Client, path string) (status int, err error) {
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+appHost+path, nil)
	if err != nil {
		return 0, err
	}
	answer, err := c.Do(r)
	if err != nil {
		return 0, err
	}
	defer answer.Body.Close()
	if answer.StatusCode == http.StatusOK {
		tr.mu.Lock()
		defer tr.mu.Unlock()
		tr.served = append(tr.served, answer.Header.Get("X-Request-Id"))
	}
	return answer.StatusCode, nil
}

// during keeps users and an administrator busy while f runs.
func (tr *traffic) during(visitor *user, f func()) {
	ctx, stop := context.WithCancel(tr.cluster.T.Context())
	var busy sync.WaitGroup
	for s := range visitor.to {
		busy.Go(func() {
			// Ignore errors, because the proxy may be down. Only served requests are checked.
			harness.Every(ctx, 100*time.Millisecond, func() { _, _ = tr.asks(ctx, visitor, s) })
		})
	}
	busy.Go(func() { harness.Every(ctx, time.Second, tr.writes) })
	if tr.checksWarnings {
		busy.Go(func() { tr.expectsWarnings(ctx, visitor) })
	}
	defer busy.Wait() // also runs if f fails the test
	defer stop()
	f()
}

// writes revokes the sessions of a made-up user, as a harmless write that can be looked up later.
func (tr *traffic) writes() {
	name := fmt.Sprintf("dev/written-%d", time.Now().UnixNano())
	if _, err := tr.cluster.Try("revoke", "user", name, "--timeout=10s"); err == nil {
		tr.mu.Lock()
		defer tr.mu.Unlock()
		tr.written = append(tr.written, name)
	}
}

// blocks blocks a user, and records the block if the command reports it as in force everywhere.
func (tr *traffic) blocks(u *user) error {
	if _, err := tr.cluster.Try("revoke", "user", "dev/"+u.name, "--block", "--wait"); err != nil {
		return err
	}
	tr.isBlocked(u)
	return nil
}

// blocksWhereAlive is like blocks, for use while some nodes are stopped. The block must be in force on all
// running nodes.
func (tr *traffic) blocksWhereAlive(u *user) error {
	out, err := tr.cluster.Try("revoke", "user", "dev/"+u.name, "--block", "-o", "json")
	if err != nil {
		return err
	}
	var answer struct{ Rollout struct{ Complete bool } }
	if err := json.Unmarshal([]byte(out), &answer); err != nil {
		return err
	}
	if !answer.Rollout.Complete {
		return fmt.Errorf("not in force on every node that lives: %s", out)
	}
	tr.isBlocked(u)
	return nil
}

func (tr *traffic) isBlocked(u *user) {
	tr.mu.Lock()
	defer tr.mu.Unlock()
	tr.blocked = append(tr.blocked, u)
}

// refusesBlocked checks that no proxy serves a user who is blocked.
func (tr *traffic) refusesBlocked() {
	tr.cluster.T.Helper()
	for _, u := range tr.blocked {
		for s := range u.to {
			if status, err := tr.asks(tr.cluster.T.Context(), u, s); err == nil && status == http.StatusOK {
				tr.cluster.T.Errorf("%s served %s, whose block was in force everywhere; want a refusal", s.name, u.name)
			}
		}
	}
}

// checksGuarantees checks everything that must hold after any fault, without manual repair. The cluster is
// healthy, serves valid users, refuses blocked users, has no warnings, has every write that it
// acknowledged, and has recorded each served request exactly once.
func (tr *traffic) checksGuarantees(visitor *user) {
	w := tr.cluster
	w.T.Helper()
	for _, u := range append(slices.Clone(tr.blocked), visitor) {
		for s, c := range u.to { // Recreate the clients, because a node's address may have changed.
			c.CloseIdleConnections()
			u.to[s] = w.client("office", s, c.Jar)
		}
	}

	tr.refusesBlocked() // check this first: serving a blocked user even briefly during recovery is a failure
	w.isHealthy()
	tr.refusesBlocked()
	for s := range visitor.to {
		harness.Eventually(w.T, harness.DoneWithin, s.name+" serves", func() error {
			status, err := tr.asks(w.T.Context(), visitor, s)
			if err == nil && status != http.StatusOK {
				err = fmt.Errorf("status %d", status)
			}
			return err
		})
	}

	if tr.checksWarnings {
		w.warningsEnd()
	}

	list := w.Run("get", "revocations", "-o", "json")
	for _, name := range tr.written {
		if !strings.Contains(list, `"`+name+`"`) {
			w.T.Errorf("the revocation of %s was acknowledged, but is missing from get revocations", name)
		}
	}

	harness.Eventually(w.T, harness.DoneWithin, "every served request is in the audit log", func() error {
		records, err := w.Audit("--kind", "decision", "--limit", "0")
		if err != nil {
			return err
		}
		times := map[string]int{}
		for _, r := range records {
			if r.Detail.FromNode == "" { // count only the node that the user connected to
				times[r.RequestID]++
			}
		}
		var lacks []string
		for _, id := range tr.served {
			switch times[id] {
			case 1:
			case 0:
				lacks = append(lacks, id)
			default:
				w.T.Errorf("request %s was recorded %d times, want once", id, times[id])
			}
		}
		if len(lacks) > 0 {
			return fmt.Errorf("%d of %d are missing, such as %s", len(lacks), len(tr.served), lacks[0])
		}
		return nil
	})
	w.VerifiesAuditLog()
}
