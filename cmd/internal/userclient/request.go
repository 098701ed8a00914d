package userclient

import (
	"context"
	"maps"
	"net/http"
	"net/url"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/signin/login"
	"github.com/iapmesh/iapmesh/node/signin/login/loginapi"
)

// RequestAccess requests membership in a temporary group. If d is zero, the mesh chooses the duration.
func (c Client) RequestAccess(
	ctx context.Context, group, reason string, d time.Duration,
) (loginapi.AccessRequest, error) {
	form := url.Values{"reason": {reason}}
	if d != 0 {
		form.Set("duration", d.String())
	}
	return c.accessRequest(ctx, login.PathAccess+url.PathEscape(group), form)
}

// WithdrawAccess withdraws the user's open request for a temporary group, and ends their membership.
func (c Client) WithdrawAccess(ctx context.Context, group string) (loginapi.AccessRequest, error) {
	return c.accessRequest(ctx, login.PathAccess+url.PathEscape(group), url.Values{"answer": {"withdraw"}})
}

// AwaitAnswer polls a request until it is no longer open, and returns it. It keeps polling while the mesh is
// unreachable.
func (c Client) AwaitAnswer(ctx context.Context, r loginapi.AccessRequest) (loginapi.AccessRequest, error) {
	began, pauses := time.Now(), wait.Backoff{First: 100 * time.Millisecond, Max: 2 * time.Second}
	for r.State == loginapi.RequestOpen {
		if err := wait.Sleep(ctx, pauses.Next()); err != nil {
			return r, err
		}
		switch now, err := c.accessRequest(ctx, login.PathRequests+url.PathEscape(r.ID), nil); {
		case err == nil:
			r = now
		// The request may not have replicated to this node yet.
		case fault.Is(err, fault.NotFound) && time.Since(began) < c.Timeout:
		case !fault.Is(err, fault.Unavailable):
			return r, err
		}
	}
	return r, nil
}

// WaitingRequests lists the requests that are waiting for the user to approve or refuse them.
func (c Client) WaitingRequests(ctx context.Context) (list loginapi.WaitingRequests, err error) {
	err = c.atSignInHost(ctx, login.PathRequests, nil, &list)
	return list, err
}

// RequestDetails returns a request that the user may read. id may be abbreviated to eight digits.
func (c Client) RequestDetails(ctx context.Context, id string) (d loginapi.RequestDetails, err error) {
	if id == "" {
		return d, fault.New(fault.Invalid, "the request ID is empty")
	}
	err = c.atSignInHost(ctx, login.PathRequests+url.PathEscape(id), nil, &d)
	return d, err
}

// Approve approves a request for at most d. If d is zero, it grants the requested duration.
func (c Client) Approve(ctx context.Context, id string, d time.Duration) (loginapi.AccessRequest, error) {
	answer := "approve"
	if d != 0 {
		answer = loginapi.AnswerApproveFor + d.String()
	}
	return c.accessRequest(ctx, login.PathRequests+url.PathEscape(id), url.Values{"answer": {answer}})
}

// Refuse refuses a request. The reason may be empty.
func (c Client) Refuse(ctx context.Context, id, reason string) (loginapi.AccessRequest, error) {
	return c.accessRequest(ctx, login.PathRequests+url.PathEscape(id),
		url.Values{"answer": {"refuse"}, "reason": {reason}})
}

func (c Client) accessRequest(
	ctx context.Context, path string, form url.Values,
) (a loginapi.AccessRequest, err error) {
	err = c.atSignInHost(ctx, path, form, &a)
	return a, err
}

// maxRequests is the maximum size, in bytes, of a response that lists requests or what a group grants access
// to.
const maxRequests = 8 << 20

// atSignInHost posts a form to the sign-in host and decodes the response. If form is nil, it sends a GET
// request.
func (c Client) atSignInHost(ctx context.Context, path string, form url.Values, into any) error {
	var in signIn
	if err := read(signInFile, &in); err != nil {
		return err
	}
	cookies, err := c.asBrowser(ctx, in, in.SignInHost, hostName(in.SignInHost))
	if err != nil {
		return err
	}
	if form != nil {
		return c.post(ctx, in.SignInHost, path, form, cookies, into)
	}
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+in.SignInHost+path, http.NoBody)
	if err != nil {
		return fault.New(fault.Invalid, "ask %s: %w", in.SignInHost, err)
	}
	maps.Copy(r.Header, cookies)
	return c.doUpTo(maxRequests, r, into)
}
