package healthcheck

import (
	"context"
	"fmt"
	"maps"
	"math/bits"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// This many consecutive redirects or refusals indicate that users are not being served.
const (
	loopStreak    = 16 // browsers give up after about 20 redirects
	refusalStreak = 4
)

// Routes looks up a route's HTTP health by name. HTTPHealth returns nil if there is no such route.
type Routes interface {
	HTTPHealth(route string) *Route
}

// Forwarder processes an active check's requests the same way the proxy processes a user's requests.
type Forwarder interface {
	// Request returns the request that the upstream receives when an anonymous user opens u, or nil if the
	// route does not forward that URL. The caller sets the upstream's scheme and address.
	Request(ctx context.Context, method string, u *url.URL, h http.Header) *http.Request
	// Rewrite rewrites response headers as it would for a user of host.
	Rewrite(host string, h http.Header)
	// IsInternal reports whether the upstream's Location header would redirect a user of host to an internal
	// name.
	IsInternal(host, location string) bool
	// Port returns the HTTPS port implied by the configuration, such as "8443", or "" if there is none.
	Port() string
}

// Route tracks the HTTP health of a route, with one State per address and Host. Several applications may
// share an address, for example behind an ingress controller. The fields must not change after first use.
type Route struct {
	// Hosts is the set of the route's non-wildcard hosts. Users choose the names that match a wildcard, so all
	// those names share one State.
	Hosts       map[string]bool
	DefaultHost string // the host that checks use for the wildcards
	Path        string // the user-facing path at which a check starts
	Forwarder   Forwarder
	// HasHealthCheck indicates that the route's own health check detects outages, so Path is allowed to fail.
	HasHealthCheck bool
	RequiresSignIn bool    // users are signed in, whereas checks are anonymous
	States         *States // preserved when the route changes
}

// States holds the health of a Route for each address and Host. The zero value is ready to use.
type States struct {
	mu  sync.Mutex // serializes updates to the map in all
	all atomic.Pointer[map[subjectKey]*Subject]

	withPort, withoutPort atomic.Bool // a user has sent a Host with or without a port
}

// OmitPort is a context key. If it is set, a health check sends a Host header without a port.
type OmitPort struct{}

// ObservePort records whether a user's Host header has a port. The port's value is ignored, so users cannot
// choose the port that checks use.
func (r *Route) ObservePort(hasPort bool) {
	seen := &r.States.withoutPort
	if hasPort {
		seen = &r.States.withPort
	}
	if !seen.Load() {
		seen.Store(true)
	}
}

// Port returns the suffix that checks append to their Host header, such as ":8443". It is empty if no user so
// far has sent a port, as happens behind a load balancer on port 443. r may be nil.
func (r *Route) Port() string {
	if r == nil || r.States.withoutPort.Load() && !r.States.withPort.Load() {
		return ""
	}

	port := r.Forwarder.Port()
	if port == "" || port == "443" {
		return ""
	}
	return ":" + port
}

type subjectKey struct {
	address *Address
	host    string // empty for the wildcards
}

func (s *States) load() map[subjectKey]*Subject {
	if all := s.all.Load(); all != nil {
		return *all
	}
	return nil
}

// Subject is the HTTP health of one address for one Host.
type Subject struct {
	State
	subjectKey

	waiting atomic.Int64           // when a pending request started, in Unix nanoseconds; zero if none
	served  atomic.Pointer[string] // a wildcard name that was served successfully
	// redirects and refusals count responses since a user was last served. A refusal is status 400 or 421,
	// or a redirect to an internal name.
	redirects, refusals atomic.Uint64

	looping     atomic.Bool // the redirects have reached loopStreak, and no page has been served since
	misdirected atomic.Bool // a user got 421, and none has been served since
	hasServed   atomic.Bool
}

// Subject returns the subject for an address and the host that a user requested.
func (r *Route) Subject(a *Address, host string) *Subject {
	key := subjectKey{a, host}
	if !r.Hosts[host] {
		key.host = ""
	}
	if s := r.States.load()[key]; s != nil {
		return s
	}

	r.States.mu.Lock()
	defer r.States.mu.Unlock()
	if s := r.States.load()[key]; s != nil {
		return s
	}
	key.host = strings.Clone(key.host) // do not retain the request's memory
	next := map[subjectKey]*Subject{key: {subjectKey: key}}
	maps.Copy(next, r.States.load())
	r.States.all.Store(&next)
	return next[key]
}

// Begin records that a user's request is waiting for a response.
func (s *Subject) Begin(now time.Time) { s.waiting.CompareAndSwap(0, now.UnixNano()) }

// Abort records that the request failed to connect, which does not affect HTTP health.
func (s *Subject) Abort() { s.waiting.Store(0) }

// ObserveFailure records that a user got no response, or a response indicating that the application is down.
func (r *Route) ObserveFailure(s *Subject) {
	if !r.HasHealthCheck {
		s.Suspect()
	}
}

// Observe records the response that a user received for the given host and path.
func (r *Route) Observe(s *Subject, host, path string, res *http.Response) {
	s.waiting.Store(0)
	status := res.StatusCode
	redirect := isRedirect(status)

	switch {
	case IsOutage(status):
		r.ObserveFailure(s)
	case status == http.StatusMisdirectedRequest:
		s.misdirected.Store(true)
		fallthrough
	case status == http.StatusBadRequest, redirect && r.Forwarder.IsInternal(host, res.Header.Get("Location")):
		if isCheckpoint(s.count(&s.refusals)) {
			s.Suspect()
		}
	case redirect:
		n := s.count(&s.redirects)
		if n > 1 && isCheckpoint(n) && r.mayLoop(host, res.Header.Get("Location")) {
			s.looping.CompareAndSwap(false, n >= loopStreak)
			s.Suspect()
		}
	default:
		if s.redirects.Load()|s.refusals.Load() != 0 || !s.hasServed.Load() {
			s.redirects.Store(0)
			s.refusals.Store(0)
			s.hasServed.Store(true)
		}
		if s.misdirected.Load() {
			s.misdirected.Store(false)
		}
		if s.looping.Load() && isPage(path, res) {
			s.looping.Store(false)
		}
		if s.Pass() != Healthy && len(r.Hosts) == 0 {
			s.served.Store(new(strings.Clone(host)))
		}
	}
}

// count adds a response to a streak and returns its length. The streak stays at zero while the subject is
// Unhealthy, so that a recurring fault is detected as quickly as the first time.
func (s *Subject) count(streak *atomic.Uint64) uint64 {
	if s.Status() == Unhealthy {
		streak.Store(0)
		return 0
	}
	return streak.Add(1)
}

// isCheckpoint reports whether n is a power of four. Some healthy applications only ever redirect or return
// 400, so a streak of such responses triggers checks less and less often.
func isCheckpoint(n uint64) bool { return bits.OnesCount64(n) == 1 && bits.TrailingZeros64(n)%2 == 0 }

// mayLoop reports whether a redirect leads back to the route.
func (r *Route) mayLoop(host, location string) bool {
	header := http.Header{"Location": {location}}
	r.Forwarder.Rewrite(host, header)
	next := redirectTarget(&url.URL{Scheme: "https", Host: host, Path: r.Path}, header.Get("Location"))
	if next == nil {
		return false
	}

	next.Host = next.Hostname() // users may reach the route on a load balancer's port
	return r.Forwarder.Request(context.Background(), http.MethodHead, next, http.Header{}) != nil
}

// isPage reports whether a response is a successfully served page. An application in a redirect loop may
// still serve other resources, such as its icon or an API.
func isPage(path string, res *http.Response) bool {
	isIndex := strings.HasSuffix(path, "/")
	isHTML := strings.HasPrefix(res.Header.Get("Content-Type"), "text/html")
	return res.StatusCode < http.StatusBadRequest && (isIndex || isHTML)
}

// usersLoop reports whether any address has sent users of host into a redirect loop.
func (r *Route) usersLoop(host string) bool {
	for key, s := range r.States.load() {
		if s.looping.Load() && (key.host == host || key.host == "" && !r.Hosts[host]) {
			return true
		}
	}
	return false
}

// wildcardIsMisdirected reports whether users of the route's wildcard hosts get 421. A check alone cannot
// tell, because it may have made up its name.
func (r *Route) wildcardIsMisdirected() bool {
	for key, s := range r.States.load() {
		if key.host == "" && s.misdirected.Load() {
			return true
		}
	}
	return false
}

// Due returns the subjects that need an active check. A request that has been waiting longer than maxWait
// makes its subject Suspect, because users give up long before the route's timeout. Due also deletes the
// subjects whose address or host is no longer part of the route.
func (r *Route) Due(inUse func(*Address) bool, maxWait time.Duration) (due []*Subject) {
	r.States.mu.Lock()
	defer r.States.mu.Unlock()
	current := maps.Clone(r.States.load())
	for key, s := range current {
		if !inUse(key.address) || key.host != "" && !r.Hosts[key.host] {
			delete(current, key)
			continue
		}

		since := s.waiting.Load()
		overdue := since != 0 && time.Since(time.Unix(0, since)).Abs() >= maxWait
		if overdue && s.waiting.CompareAndSwap(since, 0) {
			r.ObserveFailure(s)
		}
		if s.NeedsCheck() {
			due = append(due, s)
		}
	}
	r.States.all.Store(&current)
	return due
}

// Address returns the address of the subject.
func (s *Subject) Address() *Address { return s.address }

// Host returns the host name to use for an active check of s. For wildcards, it prefers a name that has been
// served before, because an ingress may respond differently to a made-up name.
func (r *Route) Host(s *Subject) string {
	served := s.served.Load()
	switch {
	case s.host != "":
		return s.host
	case served != nil && len(r.Hosts) == 0:
		return *served
	}
	return r.DefaultHost
}

// Refuses reports whether an upstream has refused all requests, or the last few requests, for some host. This
// does not count as a failure, because the user may be at fault. It returns false if the route has its own
// health check.
func (r *Route) Refuses(upstream string) bool {
	for key, s := range r.States.load() {
		n := s.refusals.Load()
		if key.address.Upstream == upstream && (n >= refusalStreak || n > 0 && !s.hasServed.Load()) {
			return !r.HasHealthCheck
		}
	}
	return false
}

// Failure returns the oldest failure among the upstream's addresses that are receiving requests.
func (r *Route) Failure(upstream string) (oldest Failure) {
	for key, s := range r.States.load() {
		f := s.Failure()
		if f.Err == nil || key.address.Upstream != upstream || !key.address.Healthy() ||
			oldest.Err != nil && oldest.Since.Before(f.Since) {
			continue
		}

		if key.address.Resolved != "" {
			f.Err = fmt.Errorf("at %s, %w", key.address.Resolved, f.Err)
		}
		oldest = f
	}
	return oldest
}
