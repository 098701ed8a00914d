package idpevents

import (
	"cmp"
	"context"
	"crypto/subtle"
	"errors"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/internal/token/jwks"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/signins"
)

const kindSignal = "shared_signal"

// signalled maps the event types that end sessions to the reason for each (CAEP 1.0 §3, RISC 1.0 §2). Other
// events, such as stream verification, are ignored.
var signalled = map[string]string{
	"https://schemas.openid.net/secevent/caep/event-type/session-revoked":       "session revoked",
	"https://schemas.openid.net/secevent/caep/event-type/credential-change":     "credential changed",
	"https://schemas.openid.net/secevent/risc/event-type/account-disabled":      "account disabled",
	"https://schemas.openid.net/secevent/risc/event-type/account-purged":        "account deleted",
	"https://schemas.openid.net/secevent/risc/event-type/sessions-revoked":      "sessions revoked",
	"https://schemas.openid.net/secevent/risc/event-type/credential-compromise": "credential compromised",
} // read-only

// These errors reject an event. errorCode maps them to the codes in RFC 8935 §2.4.
var (
	errIssuer   = fault.New(fault.Unauthenticated, "the token is from another issuer")
	errAudience = fault.New(fault.Unauthenticated, "the token is for another audience")
	errSender   = fault.New(fault.Unauthenticated, "the bearer token is not the one in the mesh's configuration")
)

func errorCode(err error) string {
	switch {
	case errors.Is(err, jwks.ErrSignature):
		return "invalid_key"
	case errors.Is(err, errIssuer):
		return "invalid_issuer"
	case errors.Is(err, errAudience):
		return "invalid_audience"
	case errors.Is(err, errSender):
		return "authentication_failed"
	}
	return "invalid_request"
}

// signals holds the state for a provider's Shared Signals transmitter.
type signals struct {
	resource.SharedSignals
	configuration string   // URL of the transmitter's metadata
	issuers       []string // accepted values of the issuer claim
	keys          *jwks.Cache
	client        *http.Client                 // has a timeout that allows for long polls
	access        atomic.Pointer[oauth2.Token] // cached polling token from TokenURL, or nil
}

// newSignals returns the transmitter state for p, or nil if p has no shared_signals. client is used to fetch
// the keys.
func newSignals(p *resource.IdentityProvider, client *http.Client, now func() time.Time) *signals {
	if p.SharedSignals == (resource.SharedSignals{}) {
		return nil
	}
	const wellKnown = "/.well-known/ssf-configuration"
	s := &signals{SharedSignals: p.SharedSignals, client: client}
	s.Issuer = cmp.Or(s.Issuer, p.OIDC.Issuer, p.Special().Issuer)
	// authentik uses its metadata URL as its issuer (see ssf/views/configuration.py in its source).
	at := *fetch.HTTPS(s.Issuer)
	at.Path = wellKnown + strings.TrimPrefix(strings.TrimSuffix(at.Path, "/"), wellKnown) // SSF 1.0 §7.2
	s.configuration, s.issuers = at.String(), []string{s.Issuer, at.String()}
	s.keys = jwks.New(jwks.Config{Client: client, URL: s.configuration, Issuers: s.issuers, Now: now})
	return s
}

// receiveSignal handles an event that a transmitter pushes (RFC 8935).
func (rs *Reports) receiveSignal(w http.ResponseWriter, r *http.Request) {
	provider := r.PathValue("provider")
	p, err := rs.transmitter(r.Context(), provider)
	var token string
	if err == nil {
		token, err = rs.Client.OpenSecret(rs.Views.Load(), p.signals.Token)
	}

	sent := strings.TrimPrefix(r.Header.Get("Authorization"), "Bearer ")
	if err == nil && token != "" && subtle.ConstantTimeCompare([]byte(sent), []byte(token)) != 1 {
		err = errSender
	}

	if err == nil {
		body, _ := io.ReadAll(r.Body) // cannot fail, because the body is in memory
		err = rs.signal(r.Context(), p, string(body), rs.receivedAt(r))
	}

	status := rs.outcome(r.Context(), provider, kindSignal, err)
	if err != nil {
		writeError(w, status, map[string]string{"err": errorCode(err), "description": err.Error()})
		return
	}
	w.WriteHeader(http.StatusAccepted)
}

func (rs *Reports) transmitter(ctx context.Context, provider string) (*sender, error) {
	p, err := rs.lookupSender(ctx, provider)
	if err == nil && p.signals == nil {
		err = fault.New(fault.Invalid, "identity provider %s has no shared_signals in its configuration", provider)
	}
	return p, err
}

// signal verifies an event and ends the sessions that it identifies.
func (rs *Reports) signal(ctx context.Context, p *sender, raw string, received time.Time) error {
	t, err := readReport(ctx, p.signals.keys, raw, received)
	switch {
	case err != nil:
		return err
	case !jwks.IsIssuer(p.signals.issuers, t.claims.Text("iss")):
		return errIssuer
	case !slices.Contains(t.audience, p.signals.Audience):
		return errAudience
	}

	// Ignore events older than the maximum session lifetime, since the sessions they refer to have expired.
	// Such an event may be a duplicate, because a new leader does not know which events its predecessor
	// handled.
	var named subjects
	var reason string
	if rs.Now().Sub(t.issued) <= keyring.MaxSession {
		named, reason = p.affectedSubjects(t)
	}

	if len(named.who)+len(named.names) == 0 {
		rs.Logger.InfoContext(ctx, "ignoring an identity provider event that does not end a session", "provider",
			p.Name, "events", string(t.claims["events"][:min(len(t.claims["events"]), 300)]))
		return nil
	}

	return rs.once(p.Name, t, func() error {
		users, err := rs.usersToEnd(ctx, p.Name, named.names)
		if err != nil {
			return err
		}
		for _, user := range users {
			named.add(signins.Who{Subject: user})
		}
		return rs.endAll(ctx, p.Name, named.who, reason+" at the identity provider")
	})
}

// endAll ends the sessions of every entry in all, continuing after failures. A retryable error takes
// precedence over a permanent one, so that the transmitter resends the event.
func (rs *Reports) endAll(ctx context.Context, provider string, all []signins.Who, reason string) error {
	var err error
	for _, who := range all {
		e := rs.SignIns.EndSessions(ctx, provider, who, reason)
		if e != nil && (err == nil || fault.Is(err, fault.Invalid)) {
			err = e
		}
	}
	return err
}
