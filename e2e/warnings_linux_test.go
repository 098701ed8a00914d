package e2e_test

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// The rule for warnings: if a route's users cannot be served, a warning must name the route or the cause
// within a minute. Once they can be served again, the warning must disappear within a minute.
const (
	warnsWithin = time.Minute
	// leadsLongEnough is how long a new leader is given to hear from the live nodes and to notice the missing
	// ones.
	leadsLongEnough = 30 * time.Second
	// probeInterval is the time between requests to a route at one proxy.
	probeInterval = time.Second
)

// routePaths maps each route of the multi-host cluster to a path that it serves.
var routePaths = map[string]string{"app": "/page", "always": "/always", "far": "/far"} // read-only

// routeAtProxy identifies one route as served by one proxy.
type routeAtProxy struct {
	route string
	proxy *server
}

// failure is an unbroken series of failed requests.
type failure struct {
	since    time.Time
	answered bool // whether the proxy responded to the last request, with an error status
}

// failures tracks the routes that are currently failing at each proxy.
type failures struct {
	mu  sync.Mutex
	now map[routeAtProxy]failure
}

func (f *failures) note(w routeAtProxy, status int, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if status == http.StatusOK {
		delete(f.now, w)
		return
	}

	this, failed := f.now[w]
	if !failed {
		this.since = time.Now()
	}
	this.answered = err == nil
	f.now[w] = this
}

// overdue returns the routes that have been failing at a proxy for over a minute. An unresponsive proxy
// does not count while another proxy in its region serves the route, because load balancers and clients
// fail over to that one.
func (f *failures) overdue(servers []*server) (out []routeAtProxy) {
	f.mu.Lock()
	defer f.mu.Unlock()
	long := func(w routeAtProxy) bool {
		this, failed := f.now[w]
		return failed && time.Since(this.since) > warnsWithin
	}

	for w, this := range f.now {
		replaced := slices.ContainsFunc(servers, func(s *server) bool {
			return s.isProxy() && s.region == w.proxy.region && !long(routeAtProxy{w.route, s})
		})
		if long(w) && (this.answered || !replaced) {
			out = append(out, w)
		}
	}
	return out
}

// isNamedIn reports whether a warning names the route, or the proxy or its region as the cause.
func (w routeAtProxy) isNamedIn(status *iapmeshv1.Status) bool {
	return slices.ContainsFunc(status.Warnings, func(warning *iapmeshv1.Warning) bool {
		words := strings.FieldsFunc(warning.Text, func(c rune) bool { return strings.ContainsRune(" ,.:;()", c) })
		words = append(words, warning.Subject, nameOf(status, warning.Subject))
		return slices.Contains(words, w.route) || slices.Contains(words, w.proxy.name) ||
			warning.Subject == w.proxy.region
	})
}

// expectsWarnings requests each route at each proxy until ctx is canceled, and checks that the status has a
// warning for every lasting failure.
func (tr *traffic) expectsWarnings(ctx context.Context, visitor *user) {
	w, failed := tr.cluster, &failures{now: map[routeAtProxy]failure{}}
	var users sync.WaitGroup
	defer users.Wait()
	for s, c := range visitor.to {
		for route, path := range routePaths {
			users.Go(func() {
				harness.Every(ctx, probeInterval, func() {
					status, err := tr.opens(ctx, c, path)
					failed.note(routeAtProxy{route, s}, status, err)
				})
			})
		}
	}

	var term uint64
	var leadsSince time.Time
	judged := map[routeAtProxy]bool{}
	harness.Every(ctx, 3*time.Second, func() {
		before := failed.overdue(w.servers)
		status, err := w.QuickStatus()
		if err != nil || status.Term != term {
			term, leadsSince = status.Term, time.Now()
		}
		if err != nil || time.Since(leadsSince) < leadsLongEnough {
			return
		}

		// A warning can end with its cause, before the next request shows that the route has recovered.
		if slices.ContainsFunc(before, func(failing routeAtProxy) bool { return !failing.isNamedIn(status) }) {
			select {
			case <-ctx.Done():
				return
			case <-time.After(2 * probeInterval):
			}
			if later, err := w.QuickStatus(); err != nil || later.Term != term || ctx.Err() != nil {
				return // the leader restarted or the scenario ended, so the failures prove nothing
			}
		}

		for _, still := range failed.overdue(w.servers) {
			named := still.isNamedIn(status)
			if first, seen := judged[still]; !slices.Contains(before, still) || seen && (named || !first) {
				continue // report each route once, and again only if its warning disappears too early
			}
			judged[still] = named
			if named {
				w.T.Logf("route %s fails at %s, and a warning says so", still.route, still.proxy.name)
			} else {
				w.T.Errorf("route %s has failed at %s for over %s, want a warning that names it; warnings = %v",
					still.route, still.proxy.name, warnsWithin, status.Warnings)
			}
		}
	})
}

// warningsEnd waits, without any traffic, until the status has no warnings. It ignores the warning about
// possibly lost commits, which is not an outage and stays until an administrator resolves it.
func (w *wideCluster) warningsEnd() {
	w.T.Helper()
	harness.Eventually(w.T, warnsWithin, "the warnings are gone", func() error {
		status, err := w.QuickStatus()
		if err != nil {
			return err
		}
		left := slices.DeleteFunc(status.Warnings, func(warning *iapmeshv1.Warning) bool {
			return warning.Kind == iapmeshv1.WarningKind_WARNING_KIND_LOST_COMMITS
		})
		if len(left) > 0 {
			return fmt.Errorf("users are served, and the warnings are %v", left)
		}
		return nil
	})
}
