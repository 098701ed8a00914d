package e2e_test

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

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
	w.t.Helper()
	u := &user{name: userName(tr.users), to: map[*server]*http.Client{}}
	tr.users++
	ip := at.host.Address().String()
	browser := dev.NewBrowser(dev.Config{
		CA: w.ca.Pool(), Hosts: map[string]string{appHost: ip, signInHost: ip}, Dial: w.network.Host("office").Dial,
		Timeout: requestWithin,
	})
	defer browser.Client.CloseIdleConnections()
	eventually(w.t, doneWithin, u.name+" signs in at "+at.name, func() error {
		page, err := browser.SignIn(w.t.Context(), "https://"+appHost+"/", u.name+"@example.com", userSecret)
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
	ctx, stop := context.WithCancel(tr.cluster.t.Context())
	var busy sync.WaitGroup
	for s := range visitor.to {
		busy.Go(func() {
			// It may be down: what was served counts.
			every(ctx, 100*time.Millisecond, func() { _, _ = tr.asks(ctx, visitor, s) })
		})
	}
	busy.Go(func() { every(ctx, time.Second, tr.writes) })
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
	if _, err := tr.cluster.try("revoke", "user", name, "--timeout=10s"); err == nil {
		tr.mu.Lock()
		defer tr.mu.Unlock()
		tr.written = append(tr.written, name)
	}
}

// blocks blocks a user, and remembers it if the command said that this is in force everywhere.
func (tr *traffic) blocks(u *user) error {
	if _, err := tr.cluster.try("revoke", "user", "dev/"+u.name, "--block", "--wait"); err != nil {
		return err
	}
	tr.isBlocked(u)
	return nil
}

// blocksWhereAlive is blocks while some nodes are stopped: the block is in force on all others.
func (tr *traffic) blocksWhereAlive(u *user) error {
	out, err := tr.cluster.try("revoke", "user", "dev/"+u.name, "--block", "-o", "json")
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
	tr.cluster.t.Helper()
	for _, u := range tr.blocked {
		for s := range u.to {
			if status, err := tr.asks(tr.cluster.t.Context(), u, s); err == nil && status == http.StatusOK {
				tr.cluster.t.Errorf("%s serves %s, who was blocked everywhere", s.name, u.name)
			}
		}
	}
}

// promisesHold checks all that must be true after any fault, without help: the cluster is healthy, serves,
// refuses whom it said that it refuses, warns of nothing, has every write that it acknowledged, and has recorded
// each served request once.
func (tr *traffic) promisesHold(visitor *user) {
	w := tr.cluster
	w.t.Helper()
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
		eventually(w.t, doneWithin, s.name+" serves", func() error {
			status, err := tr.asks(w.t.Context(), visitor, s)
			if err == nil && status != http.StatusOK {
				err = fmt.Errorf("status %d", status)
			}
			return err
		})
	}
	if tr.checksWarnings {
		w.warningsEnd()
	}
	list := w.run("get", "revocations", "-o", "json")
	for _, name := range tr.written {
		if !strings.Contains(list, `"`+name+`"`) {
			w.t.Errorf("the revocation of %s was acknowledged and is lost", name)
		}
	}
	eventually(w.t, doneWithin, "every served request is in the audit log", func() error {
		records, err := w.audit("--kind", "decision", "--limit", "0")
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
				w.t.Errorf("request %s was recorded %d times", id, times[id])
			}
		}
		if len(lacks) > 0 {
			return fmt.Errorf("%d of %d are missing, such as %s", len(lacks), len(tr.served), lacks[0])
		}
		return nil
	})
	w.verifiesAuditLog()
}

// sendOrders sends requests without a pause until the returned function is called. None may fail. They have the method
// POST, because a client does not send these again by itself when a connection breaks.
func sendOrders(t testing.TB, c dev.Config) (stop func()) {
	var users sync.WaitGroup
	ctx, cancel := context.WithCancel(t.Context())
	for name, how := range map[string]struct{ http1, anew bool }{
		"an open HTTP/2 connection":   {},
		"an open HTTP/1.1 connection": {http1: true},
		"new connections":             {anew: true},
	} {
		c.NoHTTP2 = how.http1
		client := dev.Client(c)
		users.Go(func() {
			defer client.CloseIdleConnections()
			n := 0
			for ; ctx.Err() == nil; n++ {
				answer, err := client.Post("https://apps.example.com/", "text/plain", strings.NewReader("an order"))
				if err != nil {
					t.Errorf("over %s, request %d: %v", name, n, err)
					return
				}
				text, err := io.ReadAll(answer.Body)
				answer.Body.Close()
				if err != nil || string(text) != "an order" {
					t.Errorf("over %s, request %d: %s %.200s, %v", name, n, answer.Status, text, err)
					return
				}
				if how.anew {
					client.CloseIdleConnections()
				}
			}
			t.Logf("over %s: %d requests", name, n)
		})
	}
	return func() {
		cancel()
		users.Wait()
	}
}
