package upstream

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/proxy/healthcheck"
)

// Special values of Config.Health. Any other non-empty value is a URL path.
const (
	HealthTCP  = "tcp"  // checks that the port accepts a TCP handshake
	HealthGRPC = "grpc" // calls grpc.health.v1.Health/Check for the whole server
)

const (
	checkEvery = 5 * time.Second
	checkWait  = 5 * time.Second // response timeout
	checkAgent = "iapmesh health check"
)

// ErrExpectsTLS is returned if an upstream has a plaintext URL but its port expects TLS.
var ErrExpectsTLS = errors.New("its port expects TLS: use https:// in its URL")

// Check runs one round of health checks for the groups' upstreams that have Config.Health set, and refreshes
// their DNS names. The checks start at random times within the next p.Every. Check returns after that
// interval, or when ctx is done.
func (p *Pool) Check(ctx context.Context, groups []*Group) {
	checks := map[*Upstream]healthcheck.Check{}
	for _, g := range groups {
		for _, u := range g.Fixed() {
			if u.config.Health != "" || u.name != nil {
				checks[u] = healthcheck.Check{Run: u.checkAddresses}
			}
		}
	}

	scheduler := healthcheck.NewScheduler[*Upstream](p.Every)
	defer scheduler.Wait()
	scheduler.Round(ctx, checks, 1)
	_ = wait.Sleep(ctx, p.Every)
}

func (u *Upstream) checkAddresses(ctx context.Context) {
	if u.name != nil {
		u.lookUpAgain(ctx)
	}
	if u.config.Health == "" {
		return
	}

	var running sync.WaitGroup
	defer running.Wait()
	for _, at := range *u.addresses.Load() {
		if u.config.Health != HealthTCP || at.mayProbe() {
			running.Go(func() { at.checkAndRecord(ctx) })
		}
	}
}

func (u *Upstream) checkAndRecord(parent context.Context) {
	ctx, cancel := context.WithTimeout(parent, checkWait)
	defer cancel()
	err := u.lookUp(ctx)
	if err == nil {
		err = u.check(ctx)
	}
	if parent.Err() != nil {
		return
	}

	if err == nil && u.config.Health != HealthTCP { // a hung process still passes a TCP check
		u.health.Responded()
	}
	u.health.Checked(err)
}

// check runs the health check specified by Config.Health.
func (u *Upstream) check(ctx context.Context) error {
	switch u.config.Health {
	case HealthTCP:
		return u.dialer.probeTCP(ctx)
	case HealthGRPC:
		return u.checkCompatibly(ctx, u.checkGRPC)
	}
	return u.checkCompatibly(ctx, u.checkPath)
}

// The variants of a health check request, in the order in which they are tried.
const (
	formUser    int32 = iota // uses the Host and headers of a user's request
	formNoPort               // like formUser, but without a port in Host
	formReduced              // like formNoPort, with the reduced headers that release 0.4 sent
	forms
)

// checkCompatibly sends a health check that looks like a user's request, and falls back to the forms that
// earlier releases sent. A server may deny its health path to clients behind a proxy, and an upgrade must not
// eject it for that. The working form is remembered, so that each round still costs one request.
func (u *Upstream) checkCompatibly(
	ctx context.Context, check func(ctx context.Context, form int32) (status int, err error),
) error {
	first := u.checkForm.Load()
	status, err := check(ctx, first)
	if first == formUser {
		u.noteCheckStatus(status)
	}

	form := first
	for err != nil && !isDialError(err) && u.prepareCheck != nil {
		form = (form + 1) % forms
		if form == formNoPort && form != first && u.pool.routes.HTTPHealth(u.config.HealthOf).Port() == "" {
			continue
		}
		// Give up for this round. The next round starts with this form.
		if form == first || !u.health.Healthy() || ctx.Err() != nil {
			break
		}
		_, err = check(ctx, form)
	}

	if err == nil && healthcheck.IsOutage(int(u.checkStatus.Load())) { // the outage is over
		form = formUser
	}
	u.checkForm.Store(form)
	return err
}

// noteCheckStatus schedules one HTTP check of the route when the health check starts to return a redirect or
// 400. Neither status necessarily ejects the upstream, but both may mean that users cannot be served.
func (u *Upstream) noteCheckStatus(status int) {
	changed := u.checkStatus.Swap(int32(status)) != int32(status)
	route := u.pool.routes.HTTPHealth(u.config.HealthOf)
	if changed && !u.detached && status >= http.StatusMultipleChoices && status <= http.StatusBadRequest &&
		route != nil {
		u.suspect(route, route.DefaultHost)
	}
}

func (u *Upstream) checkPath(ctx context.Context, form int32) (int, error) {
	res, err := u.sendCheck(ctx, u.config.Health, nil, form)
	if err != nil {
		return 0, err
	}
	defer res.Body.Close()

	_, err = io.Copy(io.Discard, io.LimitReader(res.Body, maxBody))
	if err == nil && res.StatusCode >= http.StatusBadRequest {
		err = fmt.Errorf("GET %s: %s", u.config.Health, res.Status)
	}
	return res.StatusCode, err
}

// checkGRPC calls grpc.health.v1.Health/Check with an empty request. The response must have the status
// SERVING, which is 1, in field 1.
func (u *Upstream) checkGRPC(ctx context.Context, form int32) (int, error) {
	res, err := u.sendCheck(ctx, "/grpc.health.v1.Health/Check", bytes.NewReader(make([]byte, 5)), form)
	if err != nil {
		return 0, err
	}
	defer res.Body.Close()

	answer, err := io.ReadAll(io.LimitReader(res.Body, maxBody))
	code := res.Header.Get("Grpc-Status") + res.Trailer.Get("Grpc-Status")
	switch {
	case err != nil:
	case code != "0":
		err = fmt.Errorf("grpc.health.v1.Health: %s, gRPC status %q", res.Status, code)
	case !bytes.Equal(answer, []byte{0, 0, 0, 0, 2, 8, 1}):
		// The server understood the call, so report an outage rather than a rejection of the headers.
		return http.StatusServiceUnavailable, errors.New("grpc.health.v1.Health: it is not SERVING")
	}
	return res.StatusCode, err
}

// sendCheck sends a GET request, or a gRPC call if body is not nil.
func (u *Upstream) sendCheck(
	ctx context.Context, path string, body io.Reader, form int32,
) (*http.Response, error) {
	if form != formUser {
		ctx = context.WithValue(ctx, healthcheck.OmitPort{}, true)
	}
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, u.URL.String()+path, body)
	if err != nil {
		return nil, err
	}
	r.Header.Set("User-Agent", checkAgent)
	if body != nil {
		r.Method = http.MethodPost
		r.Header["Content-Type"], r.Header["Te"] = []string{"application/grpc"}, []string{"trailers"}
	}

	if u.prepareCheck != nil {
		if err := u.prepareCheck(r); err != nil {
			return nil, err
		}
	}
	if form == formReduced {
		reduceHeaders(r.Header)
	}

	defer time.AfterFunc(slowCheck, u.dialer.watchdog.suspect).Stop()
	res, err := u.roundTrip(r)
	if err != nil {
		return nil, err
	}

	u.health.SetLastResponse(time.Now().UnixNano()) // regardless of the status code
	if res.StatusCode == http.StatusMisdirectedRequest {
		res.Body.Close()
		return nil, healthcheck.Misdirected(r)
	}
	return res, nil
}

// reduceHeaders removes the client's address, the path prefix and the list of hops.
func reduceHeaders(h http.Header) {
	for _, name := range [...]string{"X-Forwarded-For", "X-Forwarded-Prefix", "X-Script-Name",
		"X-Iapmesh-Hops"} {
		delete(h, name)
	}
	if _, rest, found := strings.Cut(h.Get("Forwarded"), ";"); found {
		h.Set("Forwarded", rest) // strip the "for=" parameter
	}
}

// visit runs an active HTTP health check against this address. See healthcheck.Route.Visit.
func (u *Upstream) visit(ctx context.Context, route *healthcheck.Route, v healthcheck.Visitor) (int, error) {
	status, err := route.Visit(ctx, func(r *http.Request) (*http.Response, error) {
		r.URL.Scheme, r.URL.Host = u.URL.Scheme, u.URL.Host
		defer time.AfterFunc(slowCheck, u.dialer.watchdog.suspect).Stop()
		return u.send(r, (*connPool).sendUsual)
	}, v)

	// A TLS server reacts to plain HTTP by dropping the connection or responding with 400.
	brokenOff := status == 0 && err != nil && !isDialError(err) && !isTimeout(err)
	refused := status == http.StatusBadRequest && err == nil
	if (brokenOff || refused) && u.dialer.tls == nil && u.speaksTLS(ctx) {
		return status, ErrExpectsTLS
	}
	return status, err
}

// speaksTLS reports whether the port responds to a TLS ClientHello with a certificate.
func (u *Upstream) speaksTLS(ctx context.Context) (speaks bool) {
	secure := *u.dialer
	secure.tls = &tls.Config{ServerName: u.URL.Hostname(), MinVersion: tls.VersionTLS12,
		InsecureSkipVerify: true, //nolint:gosec // VerifyConnection refuses every server
		VerifyConnection: func(tls.ConnectionState) error {
			speaks = true
			return ErrExpectsTLS
		}}
	_, _ = secure.dialTLS(ctx, nil)
	return speaks
}

// Try checks each address of an upstream once, over a new connection, without ejecting it. It returns the
// highest status and the first error, which is a DialError if no connection could be made.
//
// Try runs the health check in c. If there is none, it requests the route's first page on host, which
// defaults to the host of the URL. Given both a health check and a host, it also looks for faults that the
// health check tolerates, such as a redirect loop. For a node or a TCP application, it only connects.
//
// After a failure, a Prober keeps checking the pool's upstream that has the same Config.
func (p *Pool) Try(ctx context.Context, c Config, host string) (status int, err error) {
	p.mu.Lock()
	inUse := p.upstreams[c.shared()]
	p.mu.Unlock()
	if inUse == nil {
		return p.tryAddress(ctx, c, host, nil)
	}

	addresses := inUse.Addresses(ctx)
	statuses, errs := make([]int, len(addresses)), make([]error, len(addresses))
	var running sync.WaitGroup
	for i, address := range addresses {
		running.Go(func() {
			pinned := c
			pinned.Address = address
			statuses[i], errs[i] = p.tryAddress(ctx, pinned, host, inUse.At(address))
			if errs[i] != nil && address != "" {
				errs[i] = fmt.Errorf("at %s, %w", address, errs[i])
			}
		})
	}
	running.Wait()

	// An inconclusive result must not hide the failure of another address.
	failures := slices.DeleteFunc(slices.Clone(errs), func(err error) bool {
		return errors.As(err, new(*healthcheck.Inconclusive))
	})
	return slices.Max(statuses), cmp.Or(append(failures, errs...)...)
}

// tryAddress implements Try for one address. If inUse is not nil, the result is recorded on it.
func (p *Pool) tryAddress(
	ctx context.Context, c Config, host string, inUse *Upstream,
) (status int, err error) {
	u, err := p.newUpstream(c)
	if err != nil {
		return 0, err
	}
	defer u.closeIdle()
	u.detached = true

	if c.Health == HealthTCP || u.opaque || u.dialer.node != nil {
		err = u.dialer.probe(ctx)
	} else if c.Health != "" {
		err = u.check(ctx)
	}
	route := p.routes.HTTPHealth(c.HealthOf)
	if route == nil || !u.speaksHTTP() || c.Health != "" && host == "" {
		return 0, err
	}

	if inUse != nil { // for a wildcard route, prefer a host name that is known to work
		host = cmp.Or(route.Host(route.Subject(&(*inUse.addresses.Load())[0].health, host)), host)
	}

	if err == nil {
		status, err = u.visit(ctx, route, healthcheck.Visitor{Method: http.MethodHead, Host: host,
			Agent: "iapmesh doctor"})
	}
	if inUse != nil {
		inUse.recordTry(route, host, err)
	}

	if u.hasHTTPCheck() {
		return 0, err
	}
	return status, err
}

// recordTry updates the HTTP health state, on which warnings are based, with the result of Try.
func (u *Upstream) recordTry(route *healthcheck.Route, host string, err error) {
	addresses := *u.addresses.Load()
	if err != nil {
		u.suspect(route, host)
	} else if len(addresses) == 1 { // with several addresses, it is unknown which one Try reached
		route.Subject(&addresses[0].health, host).Pass()
	}
}
