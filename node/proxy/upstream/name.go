package upstream

import (
	"context"
	"errors"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// name is the host name in an upstream's URL. Each of its addresses is a separate Upstream with its own
// connections and health. That way a failing address can be ejected, HTTP/2 uses all addresses, and a browser
// can stick to one.
//
// The first request resolves the name. As long as there are requests, Check resolves it again, as does a
// request that reaches none of the addresses. The addresses are kept during a resolver outage, but dropped
// when the name is deleted, because they may be reassigned to another application that must not receive
// requests or secret headers.
//
// A deleted single-label name, such as the name of a stopped container, can look like an outage, because
// systemd-resolved responds to such names with SERVFAIL. In that case, an address is dropped once it has
// accepted no connection for dropAfter.
type name struct {
	host, port string
	ip6        atomic.Bool // whether the application listens on IPv6 instead of IPv4
	servFail   atomic.Bool // whether the name has a single label and its last lookup got SERVFAIL

	mu           sync.Mutex // guards missingSince and writes to Upstream.addresses
	missingSince time.Time  // start of the current run of "not found" results, or zero
}

func (n *name) isSingleLabel() bool { return !strings.Contains(strings.TrimSuffix(n.host, "."), ".") }

// forgetAfter is how long a name keeps being resolved after its last request.
const forgetAfter = 10 * time.Minute

// dropAfter is how long an address is kept while its name appears to be deleted.
const dropAfter = 30 * time.Second

var errAddressDropped = errors.New("its host name no longer resolves to this address")

// resolvedAddress tracks whether an address can still be assumed to belong to its name.
type resolvedAddress struct {
	name *name
	now  func() time.Time

	dropped   atomic.Bool
	downSince atomic.Pointer[time.Time] // start of the current run of failed connections, or nil
}

// isDown reports whether connections to the address have been failing for dropAfter.
func (a *resolvedAddress) isDown() bool {
	since := a.downSince.Load()
	return since != nil && a.now().Sub(*since) >= dropAfter
}

// isStale reports whether the address must get no new connections. It does not wait for the next lookup to
// drop the address, because a connection to another application would make the address look valid again.
func (a *resolvedAddress) isStale() bool {
	return a.dropped.Load() || a.name.servFail.Load() && a.isDown()
}

// recordDial records the result of a connection attempt.
func (a *resolvedAddress) recordDial(began time.Time, err error) {
	switch {
	case err == nil:
		a.downSince.Store(nil)
	case !errors.Is(err, context.Canceled):
		a.downSince.CompareAndSwap(nil, &began)
	}
}

// resolve returns u or, if u has a host name, one of its addresses, to which it moves the open request count.
// Any error is a DialError.
func (u *Upstream) resolve(ctx context.Context) (*Upstream, error) {
	if u.name == nil {
		return u, nil
	}
	if err := u.lookUp(ctx); err != nil {
		return u, err
	}
	u.health.Connected()
	u.Done()
	all := *u.addresses.Load()
	at := all[rand.N(len(all))] //nolint:gosec // no secret
	at.begin()
	return at, nil
}

// Addresses returns the Config.Address values of all servers behind the upstream's name. Unless the name has
// several addresses, it returns a single empty string, because a lone address may change with each lookup.
func (u *Upstream) Addresses(ctx context.Context) (all []string) {
	if u.name != nil && !u.resolved() && u.lookUp(ctx) == nil {
		u.health.Connected()
	}
	for _, at := range *u.addresses.Load() {
		all = append(all, at.Config().Address)
	}
	slices.Sort(all)
	return all
}

// At returns the upstream for an address returned by Addresses, or nil if the address is out of date. Each
// call keeps the addresses of an otherwise unused name from expiring.
func (u *Upstream) At(address string) *Upstream {
	for _, at := range *u.addresses.Load() {
		if at.Config().Address != address {
			continue
		}
		if address == "" {
			return u
		}
		at.lastSuspect.Store(time.Now().UnixNano())
		return at
	}
	return nil
}

// lookUp resolves the upstream's host name, unless it is already resolved or there is no host name.
func (u *Upstream) lookUp(ctx context.Context) error {
	if u.name == nil || u.resolved() {
		return nil
	}
	return u.detectNetwork(ctx)
}

// resolved reports whether the addresses of the upstream's name are known.
func (u *Upstream) resolved() bool { return (*u.addresses.Load())[0] != u }

// lookUpAgain refreshes the addresses of a resolved name, or forgets them if they are unused. It is called
// every few seconds.
func (u *Upstream) lookUpAgain(ctx context.Context) {
	if !u.resolved() {
		return
	}
	unused := !slices.ContainsFunc(*u.addresses.Load(), func(at *Upstream) bool {
		lastUse := max(at.health.LastResponse(), at.lastSuspect.Load())
		return at.open.Load() > 0 || at.health.Unresponsive() || time.Now().UnixNano()-lastUse < int64(forgetAfter)
	})
	if unused {
		u.name.mu.Lock()
		defer u.name.mu.Unlock()
		u.forgetAddresses()
		return
	}

	err := u.updateAddresses(ctx)
	if err != nil && u.name.isSingleLabel() {
		u.probeAddresses(ctx)
	}
	if !isTimeout(err) && !u.Healthy() && (!u.opaque || u.pool.halfOpen()) {
		_ = u.detectNetwork(ctx) // the application may have moved between IPv4 and IPv6
	}
}

// probeAddresses tests which addresses still accept connections, so that an application that stops is noticed
// even if it gets no requests. It leaves the health of the addresses to requests and the Prober.
func (u *Upstream) probeAddresses(ctx context.Context) {
	var running sync.WaitGroup
	defer running.Wait()

	for _, at := range *u.addresses.Load() {
		// A probe that the application can see might wake it from scale-to-zero.
		if at != u && at.mayProbe() && (!at.config.Passive || u.pool.halfOpen()) {
			running.Go(func() { _ = at.dialer.probeTCP(ctx) }) // the dialer records the result
		}
	}
}

// forgetAddresses makes the next request resolve the name again. The caller holds name.mu.
func (u *Upstream) forgetAddresses() {
	u.closeIdle()
	u.addresses.Store(&[]*Upstream{u})
}

// detectNetwork uses a TCP handshake to detect whether the application listens on IPv4 or IPv6, and then
// resolves the name.
func (u *Upstream) detectNetwork(ctx context.Context) error {
	c, err := u.dialer.dialHalfOpen(ctx)
	if err != nil {
		return err
	}
	at, ok := c.RemoteAddr().(*net.TCPAddr)
	c.Close() // close before the lookup, or the handshake would have time to complete

	u.name.ip6.Store(ok && at.IP.To4() == nil)
	return u.updateAddresses(ctx)
}

// updateAddresses resolves the name and replaces the upstream's addresses with the result.
func (u *Upstream) updateAddresses(ctx context.Context) error {
	found, err := u.queryDNS(ctx)
	if err != nil {
		if ctx.Err() == nil { // a client disconnect is not a DNS failure
			u.recordLookupFailure(err)
		}
		return &DialError{err}
	}

	n := u.name
	n.mu.Lock()
	defer n.mu.Unlock()
	n.missingSince = time.Time{}
	n.servFail.Store(false)

	have := *u.addresses.Load()
	var next []*Upstream
	for _, ip := range found {
		at, err := u.at(have, net.JoinHostPort(ip.Unmap().String(), n.port))
		if err != nil {
			return &DialError{err}
		}
		if at.health.Healthy() { // nothing retries such an address, so an old failure would never be cleared
			at.dialer.resolved.downSince.Store(nil)
		}
		at.oneOfSeveral.Store(len(found) > 1)
		next = append(next, at)
	}
	u.addresses.Store(&next)
	for _, old := range have {
		if old != u && !slices.Contains(next, old) {
			old.closeIdle()
		}
	}
	return nil
}

// recordLookupFailure drops the addresses that may no longer belong to the name.
func (u *Upstream) recordLookupFailure(err error) {
	n, now := u.name, u.pool.now()
	n.mu.Lock()
	defer n.mu.Unlock()

	switch {
	case !isNotFound(err):
		n.missingSince = time.Time{}
	case n.missingSince.IsZero():
		n.missingSince = now
	}
	deleted := !n.missingSince.IsZero() && now.Sub(n.missingSince) >= dropAfter

	servFail := isServFail(err) && n.isSingleLabel()
	defer n.servFail.Store(servFail) // only afterward, so that a stale address stays stale until it is dropped
	if !u.resolved() {
		return
	}

	var kept []*Upstream
	for _, at := range *u.addresses.Load() {
		address := at.dialer.resolved
		if deleted || address.isStale() || servFail && address.isDown() {
			address.dropped.Store(true) // a slow request may have picked the address long before it connects
			at.closeIdle()
		} else {
			kept = append(kept, at)
		}
	}
	if len(kept) > 0 {
		u.addresses.Store(&kept)
		return
	}

	// Do not eject a healthy passive upstream, which has only scaled to zero.
	if !u.config.Passive || !u.Healthy() {
		u.health.Unreachable(err)
	}
	u.forgetAddresses()
}

// at returns the upstream for one address of the name, reusing an entry of have if possible.
func (u *Upstream) at(have []*Upstream, address string) (*Upstream, error) {
	for _, at := range have {
		if at.dialer.address == address {
			return at, nil
		}
	}
	at, err := u.pool.newUpstream(u.config)
	if err != nil {
		return nil, err
	}
	at.name, at.dialer.address, at.dialer.tls = nil, address, u.dialer.tls
	at.dialer.resolved = &resolvedAddress{name: u.name, now: u.pool.now}
	at.health.Resolved = address
	at.health.SetLastResponse(time.Now().UnixNano()) // keep the new address from expiring as unused
	return at, nil
}
