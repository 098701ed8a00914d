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
	"github.com/iapmesh/iapmesh/node/internal/idpclient"
	"github.com/iapmesh/iapmesh/node/saml"
	"github.com/iapmesh/iapmesh/node/state"
)

// PathCallback is where identity providers send users back to, on the sign-in host and at the console.
const PathCallback = pathCallback

// Direct asks an identity provider who somebody is, without the sign-in host and without any key that proxies
// have. The console uses it. It makes no session, and records nothing.
//
// A stolen proxy knows the client secret and sees what providers send to the sign-in host. That is of no use
// here: a provider accepts a code only with the redirect URI that it was sent to (RFC 6749 §4.1.3), and a
// SAML assertion names its recipient.
type Direct struct {
	client *idpclient.Client
	now    func() time.Time
}

// NewDirect makes a Direct.
func NewDirect(secrets secrets, logger *slog.Logger, now func() time.Time) *Direct {
	return &Direct{idpclient.New(secrets, logger, now), now}
}

// Question is one way to a provider and back. The caller keeps its JSON with the browser, where nobody can
// change it and only that browser can read it.
type Question struct {
	State   string  `json:"s"`
	Attempt attempt `json:"a"`
}

// Requesting returns a question that also asks for the MFA or the authentication classes in way. It does not
// force a new authentication, and the caller must check what the provider delivers.
func (q Question) Requesting(way identity.StepUp) Question {
	q.Attempt.Request.StepUp = way.String()
	return q
}

// NewQuestion is for a provider that is to send the browser back to origin, such as
// https://console.example.com. With choose, the provider lets the user choose an account. Errors: NotFound,
// Unavailable.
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

// Ask sends the browser to the provider. With an error, it has not answered.
func (d *Direct) Ask(w http.ResponseWriter, r *http.Request, view *state.View, q Question) error {
	p, err := d.party(r.Context(), view, q.Attempt.Provider)
	if err != nil {
		return err
	}
	var to string
	if p.SAML == nil {
		to = p.AuthURL(q.Attempt.asked(), q.State) // not Offline: nobody would keep a refresh token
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

// Reply is what a browser brings back from a provider, not verified yet.
type Reply struct {
	State string // of the Question
	query url.Values
}

// ReadReply reads a request for PathCallback: a GET of OAuth, or a POST of SAML. Errors: Invalid.
func ReadReply(w http.ResponseWriter, r *http.Request) (Reply, error) {
	query := r.URL.Query()
	if r.Method == http.MethodPost {
		r.Body = http.MaxBytesReader(w, r.Body, 2*saml.MaxAnswer) // some of its characters are escaped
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

// Verify returns who the provider says that the user is, with all their groups. Errors: Unavailable if the
// provider does not answer; Denied if it refused the user, or does not say their groups; else Unauthenticated
// or Invalid. The identity is also returned with two Denied errors: ErrReauthenticate and unknown groups.
func (d *Direct) Verify(ctx context.Context, view *state.View, q Question, r Reply) (identity.Identity, error) {
	var nobody identity.Identity
	if subtle.ConstantTimeCompare([]byte(q.State), []byte(r.State)) != 1 {
		return nobody, fault.New(fault.Unauthenticated, "callback: it belongs to another sign-in")
	}

	outcome := d.client.Interpret(ctx, view, q.Attempt.asked(), r.query)
	switch {
	case outcome.Retry != nil:
		return nobody, outcome.Retry
	case outcome.Refusal != nil:
		return nobody, outcome.Refusal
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
