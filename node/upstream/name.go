package upstream

import (
	"context"
	"errors"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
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
type name struct {
	host, port string
	ip6        atomic.Bool // whether the application listens on IPv6 instead of IPv4

	mu           sync.Mutex // guards missingSince and writes to Upstream.addresses
	missingSince time.Time  // start of the current run of "not found" results, or zero
}

// forgetAfter is how long a name keeps being resolved after its last request.
const forgetAfter = 10 * time.Minute

// dropAfter is how long a name keeps its addresses while DNS reports that the name does not exist.
const dropAfter = 30 * time.Second

var errAddressDropped = errors.New("its host name no longer exists in DNS")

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
	if !isTimeout(err) && !u.Healthy() && (!u.opaque || u.pool.halfOpen()) {
		_ = u.detectNetwork(ctx) // the application may have moved between IPv4 and IPv6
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

	have := *u.addresses.Load()
	var next []*Upstream
	for _, ip := range found {
		at, err := u.at(have, net.JoinHostPort(ip.Unmap().String(), n.port))
		if err != nil {
			return &DialError{err}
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

// queryDNS returns the addresses of the name in the IP family that the application listens on.
func (u *Upstream) queryDNS(ctx context.Context) ([]netip.Addr, error) {
	ctx, cancel := context.WithTimeout(ctx, u.dialer.wait)
	defer cancel()

	resolver, network := u.pool.Resolver, "ip4"
	if u.name.ip6.Load() {
		network = "ip6"
	}
	found, err := resolver.LookupNetIP(ctx, network, u.name.host)
	if !isNotFound(err) {
		return found, err
	}

	// Without StrictErrors, "not found" for the bare name hides a timeout or SERVFAIL in a search domain. The
	// first lookup is not strict, because one broken search domain would then hide the names in all later ones.
	strict := net.Resolver{StrictErrors: true}
	if resolver != nil {
		strict.PreferGo, strict.Dial = resolver.PreferGo, resolver.Dial
	}
	return strict.LookupNetIP(ctx, network, u.name.host)
}

// isNotFound reports whether a lookup has shown that a name has no address. An AddrError means that the
// hosts file lists the name only in the other IP family.
func isNotFound(err error) bool {
	dnsErr, ok := errors.AsType[*net.DNSError](err)
	return ok && dnsErr.IsNotFound || errors.As(err, new(*net.AddrError))
}

// recordLookupFailure drops the addresses of a name that has been missing for dropAfter.
func (u *Upstream) recordLookupFailure(err error) {
	n, now := u.name, u.pool.now()
	n.mu.Lock()
	defer n.mu.Unlock()

	switch {
	case !isNotFound(err):
		n.missingSince = time.Time{}
	case n.missingSince.IsZero():
		n.missingSince = now
	case now.Sub(n.missingSince) >= dropAfter && u.resolved():
		// Do not eject a healthy passive upstream, which has only scaled to zero.
		if !u.config.Passive || !u.Healthy() {
			u.health.Unreachable(err)
		}
		for _, at := range *u.addresses.Load() {
			at.dropped.Store(true) // a slow request may have picked the address long before it connects
		}
		u.forgetAddresses()
	}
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
	at.dialer.dropped = &at.dropped
	at.health.Resolved = address
	at.health.SetLastResponse(time.Now().UnixNano()) // keep the new address from expiring as unused
	return at, nil
}
