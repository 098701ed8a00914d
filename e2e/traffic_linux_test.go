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

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/internal/dev"
)

// user is somebody in the office who is signed in, and can ask every proxy with the one session.
type user struct {
	name string
	to   map[*server]*http.Client
}

// traffic is what goes on while things break: users who browse, and an administrator who writes and blocks
// users. It remembers what the cluster has promised.
type traffic struct {
	cluster *wideCluster
	users   int // that have signed in so far
	// checksWarnings has each scenario check the rule for warnings, which can take a minute.
	checksWarnings bool

	mu      sync.Mutex
	served  []string // ids of requests that were answered with 200
	written []string // names of users whose revocation was acknowledged
	blocked []*user  // everywhere, as the command said
}

// client asks one proxy for all hosts, from another host.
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

// asks asks one proxy for a page, and remembers that it was served.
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
			// It may be down: what was served counts.
			harness.Every(ctx, 100*time.Millisecond, func() { _, _ = tr.asks(ctx, visitor, s) })
		})
	}
	busy.Go(func() { harness.Every(ctx, time.Second, tr.writes) })
	if tr.checksWarnings {
		busy.Go(func() { tr.expectsWarnings(ctx, visitor) })
	}
	defer busy.Wait() // also if f ends the test
	defer stop()
	f()
}

// writes revokes the sessions of somebody who has none: a write that can be found again.
func (tr *traffic) writes() {
	name := fmt.Sprintf("dev/written-%d", time.Now().UnixNano())
	if _, err := tr.cluster.Try("revoke", "user", name, "--timeout=10s"); err == nil {
		tr.mu.Lock()
		defer tr.mu.Unlock()
		tr.written = append(tr.written, name)
	}
}

// blocks blocks a user, and remembers it if the command said that this is in force everywhere.
func (tr *traffic) blocks(u *user) error {
	if _, err := tr.cluster.Try("revoke", "user", "dev/"+u.name, "--block", "--wait"); err != nil {
		return err
	}
	tr.isBlocked(u)
	return nil
}

// blocksWhereAlive is blocks while some nodes are stopped: the block is in force on all others.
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
				tr.cluster.T.Errorf("%s serves %s, who was blocked everywhere", s.name, u.name)
			}
		}
	}
}

// promisesHold checks all that must be true after any fault, without help: the cluster is healthy, serves,
// refuses whom it said that it refuses, warns of nothing, has every write that it acknowledged, and has recorded
// each served request once.
func (tr *traffic) promisesHold(visitor *user) {
	w := tr.cluster
	w.T.Helper()
	for _, u := range append(slices.Clone(tr.blocked), visitor) {
		for s, c := range u.to { // where the node is now
			c.CloseIdleConnections()
			u.to[s] = w.client("office", s, c.Jar)
		}
	}

	tr.refusesBlocked() // first: a node that serves them for a moment is a fault, too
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
			w.T.Errorf("the revocation of %s was acknowledged and is lost", name)
		}
	}

	harness.Eventually(w.T, harness.DoneWithin, "every served request is in the audit log", func() error {
		records, err := w.Audit("--kind", "decision", "--limit", "0")
		if err != nil {
			return err
		}
		times := map[string]int{}
		for _, r := range records {
			if r.Detail.FromNode == "" { // the node that the user has reached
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
				w.T.Errorf("request %s was recorded %d times", id, times[id])
			}
		}
		if len(lacks) > 0 {
			return fmt.Errorf("%d of %d are missing, such as %s", len(lacks), len(tr.served), lacks[0])
		}
		return nil
	})
	w.VerifiesAuditLog()
}
