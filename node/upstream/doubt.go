package upstream

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"
)

// An application can take connections, and even answer, and still serve nobody. A user's request or Pool.Try
// only puts it in doubt, because one path can fail alone. A Prober then asks it, and what that finds is for
// warnings alone: requests go where they went before.

// ErrExpectsTLS is the error of an upstream whose URL lacks the TLS that its port speaks.
var ErrExpectsTLS = errors.New("its port expects TLS: write https:// in its URL")

// ServesNobody reports whether a status is that of a server out of service, or of a gateway without one.
func ServesNobody(status int) bool {
	return status >= http.StatusBadGateway && status <= http.StatusGatewayTimeout
}

// mayExpectTLS reports whether a status is what servers give to a request without TLS.
func (u *Upstream) mayExpectTLS(status int) bool {
	return status == http.StatusBadRequest && u.dialer.tls == nil
}

// noteStatus begins or ends the doubt by the status that a user gets.
func (u *Upstream) noteStatus(status int) {
	if doubtful := ServesNobody(status) || u.mayExpectTLS(status); doubtful != u.doubted.Load() {
		u.setDoubt(doubtful)
	}
}

func (u *Upstream) setDoubt(doubtful bool) {
	if u.opaque || u.IsNode() || !u.probed() {
		return
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	u.doubted.Store(doubtful)
	if !doubtful {
		u.useless = Failure{}
	}
}

// doubtSilence begins the doubt if a request has waited for this long, and no other was answered meanwhile.
// Users give up long before the route's timeout.
func (u *Upstream) doubtSilence(limit time.Duration) {
	asked := u.asked.Load()
	if asked != 0 && time.Since(time.Unix(0, asked)).Abs() >= limit && u.asked.CompareAndSwap(asked, 0) {
		u.setDoubt(true)
	}
}

// Doubt makes a Prober send requests to the upstream until it answers well.
func (u *Upstream) Doubt() {
	for _, at := range *u.addresses.Load() {
		at.setDoubt(true)
	}
}

// settleDoubt takes the result of askRoot, unless a user was served in the meantime.
func (u *Upstream) settleDoubt(status int, err error) {
	if err == nil && ServesNobody(status) {
		err = fmt.Errorf("its path / gives %d %s", status, http.StatusText(status))
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	switch {
	case err == nil || !u.doubted.Load():
		u.doubted.Store(false)
		u.useless = Failure{}
	case u.useless.Err == nil:
		u.useless = Failure{time.Now(), reportable(err)}
	default:
		u.useless.Err = reportable(err)
	}
}

// uselessness says why one address serves nobody although it gets requests; zero: it may serve them.
func (u *Upstream) uselessness() Failure {
	if !u.doubted.Load() {
		return Failure{}
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.useless
}

// Trouble says why users get nothing from the upstream; zero: they may. It is the Failure of one that is not
// Healthy.
func (u *Upstream) Trouble() Failure {
	if !u.Healthy() {
		return u.Failure()
	}
	var found Failure
	if slices.ContainsFunc(*u.addresses.Load(), func(at *Upstream) bool {
		if at.healthy() {
			found = at.uselessness()
		}
		return at.healthy() && found.Err == nil
	}) {
		return Failure{}
	}
	return found
}

// askRoot sends HEAD / without a user, or GET / to a server that does not know HEAD. An empty host is that of
// the URL.
func (u *Upstream) askRoot(ctx context.Context, host, agent string) (status int, err error) {
	status, err = u.statusOfRoot(ctx, http.MethodHead, host, agent)
	if status == http.StatusMethodNotAllowed || status == http.StatusNotImplemented {
		if ofGet, _ := u.statusOfRoot(ctx, http.MethodGet, host, agent); ServesNobody(ofGet) {
			return ofGet, nil
		}
	}
	brokenOff := err != nil && !errors.As(err, new(*DialError)) && !isTimeout(err) && u.dialer.tls == nil
	if (brokenOff || u.mayExpectTLS(status)) && u.speaksTLS(ctx) {
		return status, ErrExpectsTLS
	}
	return status, err
}

func (u *Upstream) statusOfRoot(ctx context.Context, method, host, agent string) (int, error) {
	r, err := http.NewRequestWithContext(ctx, method, u.URL.String()+"/", nil)
	if err != nil {
		return 0, err
	}
	r.Host = host
	r.Header.Set("User-Agent", agent)
	res, err := u.usual.RoundTrip(r)
	if err != nil {
		return 0, err
	}
	res.Body.Close()
	return res.StatusCode, nil
}

// speaksTLS reports whether the port answers the beginning of a handshake with a certificate.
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
