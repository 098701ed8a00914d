package userclient

import (
	"context"
	"maps"
	"net/http"
	"net/url"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/login"
)

// RequestAccess asks for a temporary group. If d is zero, the mesh chooses the duration.
func (c Client) RequestAccess(
	ctx context.Context, group, reason string, d time.Duration,
) (login.AccessRequest, error) {
	form := url.Values{"reason": {reason}}
	if d != 0 {
		form.Set("duration", d.String())
	}
	return c.accessRequest(ctx, login.PathAccess+url.PathEscape(group), form)
}

// WithdrawAccess ends the user's open request for a temporary group, and their membership.
func (c Client) WithdrawAccess(ctx context.Context, group string) (login.AccessRequest, error) {
	return c.accessRequest(ctx, login.PathAccess+url.PathEscape(group), url.Values{"answer": {"withdraw"}})
}

// AwaitAnswer returns a request when it is no longer open. It goes on while the mesh cannot be reached.
func (c Client) AwaitAnswer(ctx context.Context, r login.AccessRequest) (login.AccessRequest, error) {
	began, pauses := time.Now(), wait.Backoff{First: 100 * time.Millisecond, Max: 2 * time.Second}
	for r.State == login.RequestOpen {
		if err := wait.Sleep(ctx, pauses.Next()); err != nil {
			return r, err
		}
		switch now, err := c.accessRequest(ctx, login.PathRequests+url.PathEscape(r.ID), nil); {
		case err == nil:
			r = now
		case fault.Is(err, fault.NotFound) && time.Since(began) < c.Timeout: // this node may not have it yet
		case !fault.Is(err, fault.Unavailable):
			return r, err
		}
	}
	return r, nil
}

// accessRequest sends a form to the sign-in host; without one, it only reads.
func (c Client) accessRequest(
	ctx context.Context, path string, form url.Values,
) (a login.AccessRequest, err error) {
	var in signIn
	if err := read(signInFile, &in); err != nil {
		return a, err
	}
	cookies, err := c.asBrowser(ctx, in, in.SignInHost, hostName(in.SignInHost))
	if err != nil {
		return a, err
	}
	if form != nil {
		err = c.post(ctx, in.SignInHost, path, form, cookies, &a)
		return a, err
	}
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+in.SignInHost+path, http.NoBody)
	if err != nil {
		return a, fault.New(fault.Invalid, "ask %s: %w", in.SignInHost, err)
	}
	maps.Copy(r.Header, cookies)
	err = c.do(r, &a)
	return a, err
}
