package healthcheck

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/internal/retrylog"
	"github.com/iapmesh/iapmesh/internal/wait"
)

const (
	firstEjection = time.Second // doubles while the address keeps failing
	lastEjection  = 30 * time.Second
	ejectAfter    = 3                // consecutive requests that connected but got no response
	slowStart     = 10 * time.Second // time for a recovered address to reach its full weight
)

// Address tracks the health of one upstream address and decides whether the load balancer uses it. Times of
// type int64 are Unix nanoseconds.
type Address struct {
	Upstream string       // the URL in the configuration
	Resolved string       // the IP address and port, if Upstream has a host name
	IsNode   bool         // whether the upstream is another proxy of the mesh
	Log      *slog.Logger // required

	reachable    State // from requests and connection probes; Unhealthy means ejected
	checked      State // from the route's configured health check
	unresponsive atomic.Bool
	lastResponse atomic.Int64
	ejectedUntil atomic.Int64 // when a trial request is allowed; zero if not ejected
	recoveredAt  atomic.Int64

	mu       sync.Mutex // serializes changes to reachable and ejectedUntil
	failures int        // consecutive failures
	ejection wait.Backoff
	warnAt   time.Time // when to warn about the ejection of a node; zero if no warning is pending
}

// Healthy reports whether the address is included in load balancing.
func (a *Address) Healthy() bool {
	return a.reachable.Status() != Unhealthy && a.checked.Status() != Unhealthy
}

// Proven reports whether the address is known to be healthy because it passed its last request or health
// check.
func (a *Address) Proven() bool {
	return !a.reachable.NeedsCheck() && !a.checked.NeedsCheck() &&
		(a.reachable.Status() == Healthy || a.checked.Status() == Healthy)
}

// Failing reports whether the last request or connection probe failed.
func (a *Address) Failing() bool { return a.reachable.NeedsCheck() }

// Unresponsive reports whether the address accepted a connection, but did not respond. A connection probe
// cannot show that it has recovered.
func (a *Address) Unresponsive() bool { return a.unresponsive.Load() }

// Failure returns the reason why the address is not Healthy.
func (a *Address) Failure() Failure {
	f, checked := a.reachable.Failure(), a.checked.Failure()
	if f.Err == nil || checked.Err != nil && checked.Since.Before(f.Since) {
		return checked
	}
	return f
}

// Available reports whether the address is Healthy, or due for a trial request.
func (a *Address) Available(now int64) bool {
	return ejectionIsOver(a.ejectedUntil.Load(), now) && a.checked.Status() != Unhealthy
}

// ejectionIsOver reports whether an ejection has expired. An ejection that ends implausibly far in the future
// also counts as expired, because it started while the clock was ahead.
func ejectionIsOver(until, now int64) bool { return until <= now || until > now+int64(2*lastEjection) }

// Share returns the fraction of its configured weight that the address gets. It is below 1 during slow start.
func (a *Address) Share(now int64) float64 {
	recovered := a.recoveredAt.Load()
	if recovered == 0 || now-recovered >= int64(slowStart) {
		return 1
	}
	return max(0.1, float64(now-recovered)/float64(slowStart))
}

// LastResponse returns when the address last sent a response of any status, or zero if it never has.
func (a *Address) LastResponse() int64 { return a.lastResponse.Load() }

// SetLastResponse sets LastResponse without affecting the address's health.
func (a *Address) SetLastResponse(at int64) { a.lastResponse.Store(at) }

// Begin must be called before each request. A trial request extends the ejection, so that other requests keep
// avoiding the address.
func (a *Address) Begin() {
	if a.ejectedUntil.Load() == 0 {
		return
	}

	a.mu.Lock()
	defer a.mu.Unlock()
	until, now := a.ejectedUntil.Load(), time.Now()
	if until != 0 && ejectionIsOver(until, now.UnixNano()) {
		a.ejectedUntil.Store(now.Add(a.ejection.Next()).UnixNano())
	}
}

// Responded records a response, which ends any ejection.
func (a *Address) Responded() {
	a.lastResponse.Store(time.Now().UnixNano())
	if a.reachable.Status() == Healthy {
		return
	}

	a.mu.Lock()
	defer a.mu.Unlock()
	a.restore(a.reachable.Pass())
}

// Connected records a successful connection probe. It ends an ejection that was caused by failed connections.
func (a *Address) Connected() {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.Failing() && !a.Unresponsive() {
		a.restore(a.reachable.Reset())
	}
}

// restore clears the failure state. The caller must hold mu.
func (a *Address) restore(was Status) {
	a.failures = 0
	a.unresponsive.Store(false)
	a.ejectedUntil.Store(0)
	if was == Unhealthy {
		a.recoveredAt.Store(time.Now().UnixNano())
		a.Log.Info("an upstream has recovered", "upstream", a.Upstream)
	}
}

// NoResponse records a request that connected but got no response. Several in a row eject the address.
func (a *Address) NoResponse(err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.unresponsive.Store(true)
	a.failures++
	if a.failures < ejectAfter && a.reachable.Status() != Unhealthy {
		a.reachable.Suspect()
		return
	}
	a.eject(err)
}

// Unreachable records a connection failure and ejects the address.
func (a *Address) Unreachable(err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.eject(err)
}

// eject starts an ejection, or updates the cause of the current one. The caller must hold mu.
func (a *Address) eject(err error) {
	now := time.Now()
	if a.reachable.Fail(err, now) == Unhealthy {
		if !a.warnAt.IsZero() && !now.Before(a.warnAt) {
			a.warnAt = time.Time{}
			a.logEjection(slog.LevelWarn, err)
		}
		return
	}

	a.ejection = wait.Backoff{First: firstEjection, Max: lastEjection}
	a.ejectedUntil.Store(now.Add(a.ejection.Next()).UnixNano())

	level := slog.LevelWarn
	if a.IsNode { // the node may only be restarting
		level, a.warnAt = slog.LevelInfo, now.Add(retrylog.Grace)
	}
	a.logEjection(level, err)
}

func (a *Address) logEjection(level slog.Level, err error) {
	a.Log.Log(context.Background(), level, "an upstream failed; other upstreams get its requests until it "+
		"recovers",
		"upstream", a.Upstream, "error", err)
}

// Checked records the result of the route's health check. After a failure, the address is excluded from load
// balancing until a check passes.
func (a *Address) Checked(err error) {
	switch {
	case err != nil && a.checked.Fail(err, time.Now()) != Unhealthy:
		a.Log.Warn("an upstream failed its health check; other upstreams get its requests until it passes",
			"upstream", a.Upstream, "error", err)
	case err == nil && a.checked.Pass() == Unhealthy:
		a.recoveredAt.Store(time.Now().UnixNano())
		a.Log.Info("the health check of an upstream succeeds again", "upstream", a.Upstream)
	}
}
