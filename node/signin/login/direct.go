package login

import (
	"context"
	"crypto/subtle"
	"log/slog"
	"net/http"
	"net/url"
	"time"

	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
	"github.com/iapmesh/iapmesh/node/signin/saml"
	"github.com/iapmesh/iapmesh/node/state"
)

// PathCallback is the path of the redirect URI for identity providers, on both the sign-in host and the
// console.
const PathCallback = pathCallback

// Direct authenticates a user with an identity provider, without using the sign-in host or any key that
// proxies hold. The console uses it. It creates no session and records nothing.
//
// A compromised proxy knows the client secret and sees what providers send to the sign-in host, but cannot
// use either here: a provider accepts a code only with the redirect URI that it was sent to (RFC 6749
// §4.1.3), and a SAML assertion names its recipient.
type Direct struct {
	client *idpclient.Client
	now    func() time.Time
}

// NewDirect returns a new Direct.
func NewDirect(secrets secrets, logger *slog.Logger, now func() time.Time) *Direct {
	return &Direct{idpclient.New(secrets, logger, now), now}
}

// Question is the state of one round trip to an identity provider. The caller stores it as JSON in the
// browser, where it must be tamper-proof and readable only by that browser.
type Question struct {
	State   string  `json:"s"`
	Attempt attempt `json:"a"`
}

// Requesting returns a copy of q that also requests the MFA or authentication classes in stepUp. It does
// not force a new authentication, and the caller must check what the provider returns.
func (q Question) Requesting(stepUp identity.StepUp) Question {
	q.Attempt.Request.StepUp = stepUp.String()
	return q
}

// NewQuestion prepares a sign-in after which the provider redirects back to origin, such as
// https://console.example.com. If choose is set, the provider shows its account picker. It returns NotFound
// or Unavailable errors.
func (d *Direct) NewQuestion(
	ctx context.Context, view *state.View, provider, origin string, choose bool,
) (Question, error) {
	p, err := d.party(ctx, view, provider)
	if err != nil {
		return Question{}, err
	}
	return Question{State: newAttemptID(d.now()), Attempt: attempt{
		Provider: p.Name, Digest: p.Digest, Verifier: oauth2.GenerateVerifier(), Nonce: newAttemptID(d.now()),
		Redirect: origin + pathCallback, Prompt: p.Prompt(choose),
	}}, nil
}

func (d *Direct) party(ctx context.Context, view *state.View, name string) (*idpclient.Provider, error) {
	spec := view.Config.Providers[name]
	if spec == nil {
		return nil, fault.New(fault.NotFound, "there is no identity provider %.80q", name)
	}
	return d.client.Provider(ctx, spec)
}

// Ask sends the browser to the provider. If it returns an error, it has not written a response.
func (d *Direct) Ask(w http.ResponseWriter, r *http.Request, view *state.View, q Question) error {
	p, err := d.party(r.Context(), view, q.Attempt.Provider)
	if err != nil {
		return err
	}

	var to string
	if p.SAML == nil {
		to = p.AuthURL(q.Attempt.asked(), q.State) // no offline access: the refresh token would not be stored
	} else {
		m, err := d.client.SAMLMesh(view, "")
		if err != nil {
			return err
		}
		m.Callback = q.Attempt.Redirect

		var form *saml.Form
		to, form, err = m.SignIn(p.SAML, p.SAMLRequest(view, q.Attempt.asked(), q.State))
		if err != nil {
			return err
		}
		if form != nil {
			writeSAMLForm(w, p, form)
			return nil
		}
	}

	w.Header().Set("Cache-Control", "no-store")
	http.Redirect(w, r, to, http.StatusFound)
	return nil
}

// Reply is a provider's unverified response, as delivered by the browser.
type Reply struct {
	State string // matches Question.State
	query url.Values
}

// ReadReply parses a request to PathCallback, which is a GET for OAuth or a POST for SAML. Its errors are
// Invalid.
func ReadReply(w http.ResponseWriter, r *http.Request) (Reply, error) {
	query := r.URL.Query()
	if r.Method == http.MethodPost {
		r.Body = http.MaxBytesReader(w, r.Body, 2*saml.MaxAnswer) // leave room for URL escaping
		if err := r.ParseForm(); err != nil {
			return Reply{}, fault.New(fault.Invalid, "callback: form: %w", err)
		}
		query = url.Values{"state": {r.PostForm.Get("RelayState")}, "code": {r.PostForm.Get("SAMLResponse")}}
	}
	if !validAttemptID(query.Get("state")) {
		return Reply{}, fault.New(fault.Invalid, "callback: the state is not valid")
	}
	return Reply{query.Get("state"), query}, nil
}

// Verify verifies the provider's reply and returns the user's identity, including all their groups. It
// returns Unavailable if the provider does not respond, Denied if the provider refused the user or did not
// report their groups, and otherwise Unauthenticated or Invalid. The identity is also returned with two of
// the Denied errors: ErrReauthenticate and unknown groups.
func (d *Direct) Verify(ctx context.Context, view *state.View, q Question, r Reply) (identity.Identity, error) {
	var zero identity.Identity
	if subtle.ConstantTimeCompare([]byte(q.State), []byte(r.State)) != 1 {
		return zero, fault.New(fault.Unauthenticated, "callback: it belongs to another sign-in")
	}

	outcome := d.client.Interpret(ctx, view, q.Attempt.asked(), r.query)
	switch {
	case outcome.Retry != nil:
		return zero, outcome.Retry
	case outcome.Refusal != nil:
		return zero, outcome.Refusal
	}
	found := outcome.Proof

	// Without auth_time, the identity has the token's time of issue, which would make an old MFA look recent.
	if found.Who.HasMFA() {
		found.Who.AuthTime = found.AuthTime
	}
	if err := checkAuthTime(view, q.Attempt, found, d.now()); err != nil {
		return found.Who, err
	}

	// This check must stay last, because the console continues after this error.
	if found.NoGroups != nil {
		return found.Who, fault.New(fault.Denied, "%s: %w: %w", found.Who.Subject, idpclient.ErrGroupsUnknown,
			found.NoGroups)
	}
	return found.Who, nil
}
