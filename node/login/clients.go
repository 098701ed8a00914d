package login

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/ratelimit"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/node/internal/oauth"
	"github.com/iapmesh/iapmesh/node/internal/outbox"
	"github.com/iapmesh/iapmesh/node/page"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/session"
	"github.com/iapmesh/iapmesh/node/signins"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// A user disconnects an MCP client on a page of the sign-in host. A client does so itself by RFC 7009.

const pathClients = oauth.Prefix + "clients"

// consents is the leader's ConsentService.
type consents interface {
	ListConsents(ctx context.Context, req *iapmeshv1.ListConsentsRequest) (*iapmeshv1.ListConsentsResponse, error)
	EndConsent(ctx context.Context, req *iapmeshv1.EndConsentRequest) error
}

// connected is what clientsPage shows.
type connected struct {
	User, Portal string
	Clients      []connectedClient
}

type connectedClient struct{ ID, Name, Route, Allowed, Ends string }

var clientsPage = lazy.Parse(page.Parse, `{{define "title"}}Your MCP clients{{end}}
{{define "body"}}<h1>Your MCP clients</h1>
<p>{{if .Clients}}These clients can use tools{{else}}No client can use tools{{end}} as <strong>{{.User}}</strong>.</p>
{{range .Clients}}<form method="post" class="note"><p><strong>{{.Route}}</strong>: <bdi>{{.Name}}</bdi></p>
<p>Allowed {{.Allowed}}. Ends {{.Ends}} at the latest.</p>
<button name="end" value="{{.ID}}" class="quiet">Disconnect<span class="vh"> {{.Name}} from {{.Route}}</span></button></form>
{{end}}<nav aria-label="Next steps"><a href="{{.Portal}}">Show your applications</a></nav>{{end}}`) // never written

// clients lists the consents of the user, and handles the form that ends one.
func (v *visit) clients() error {
	if ok, err := v.signedIn(); !ok {
		return err
	}
	if v.r.Method == http.MethodPost {
		return v.disconnect()
	}
	list, err := v.listConsents(v.who.Subject, "")
	if err != nil {
		return failure{kind: fault.Unavailable, title: "Your MCP clients cannot be listed now",
			text: "Try again in a few seconds.", links: v.portalLink(), err: err}
	}
	data := connected{User: cmp.Or(v.who.Email, v.who.Subject), Portal: pathRoutes}
	for _, c := range list.Consents {
		route := cmp.Or(c.Route, "An MCP server")
		if r := v.view.Config.Route(c.Route); r != nil {
			route = r.Called()
		}
		data.Clients = append(data.Clients, connectedClient{c.Id, cmp.Or(c.Client, "a client"), route,
			v.when(c.AllowedAt.AsTime()), v.when(c.EndsAt.AsTime())})
	}
	clientsPage().Write(v.w, http.StatusOK, "mcp_clients", data, "'self'")
	return nil
}

func (v *visit) disconnect() error {
	req := &iapmeshv1.EndConsentRequest{Subject: v.who.Subject, Id: v.form("end")}
	if err := v.endConsent(v.who.Subject, req, false); err != nil {
		title, text := "The client cannot be disconnected now", "Try again in a few seconds."
		if errors.Is(err, errConsentQueued) {
			title = "The client is not disconnected everywhere yet"
			text = "This server now refuses the client and will notify the other servers as soon as it can."
		}
		return failure{kind: fault.Unavailable, title: title, text: text,
			links: []page.Link{{Text: "Show your MCP clients", URL: pathClients}}, err: err}
	}
	v.redirect("mcp_disconnected", v.signInURL(pathClients, nil))
	return nil
}

var (
	errConsentCalls   = fault.New(fault.Exhausted, "too many requests about MCP clients")
	errConsentQueued  = fault.New(fault.Unavailable, "the request is queued until the leader accepts it")
	errConsentUnsaved = fault.New(fault.Unavailable, "the request could be neither delivered nor queued")
)

func (v *visit) listConsents(subject, sessionID string) (*iapmeshv1.ListConsentsResponse, error) {
	if !v.consentCalls.Allow(subject, v.cfg.Now()) {
		return nil, errConsentCalls
	}
	ctx, cancel := context.WithTimeout(v.r.Context(), renewFor)
	defer cancel()
	return v.cfg.Consents.ListConsents(ctx, &iapmeshv1.ListConsentsRequest{Subject: subject, SessionId: sessionID})
}

// endConsent returns nil if the consent has ended, or there is none. The call counts against the limit of by.
// See outbox.Outbox.EndConsent for verified.
func (v *visit) endConsent(by string, req *iapmeshv1.EndConsentRequest, verified bool) error {
	if !v.consentCalls.Allow(by, v.cfg.Now()) {
		return errConsentCalls
	}
	ctx, cancel := context.WithTimeout(v.r.Context(), endFor)
	defer cancel()

	switch v.cfg.Outbox.EndConsent(ctx, req, verified) {
	case outbox.Delivered:
		return nil
	case outbox.Queued:
		return errConsentQueued
	default:
		return errConsentUnsaved
	}
}

// consentEnds is when a consent that the user gives now ends at the latest. Only the leader knows whether it
// can ask the provider until the end of the sign-in.
func (v *visit) consentEnds(s *session.Session, key string) time.Time {
	if v.cfg.Consents != nil && v.awaitLeader(s, key) == nil {
		if list, _ := v.listConsents(s.Identity.Subject, s.ID); list.GetSessionEndsAt() != nil {
			return list.SessionEndsAt.AsTime()
		}
	}
	return s.SignedInAt.Add(time.Duration(v.settings.Session.Max))
}

// revokeToken is the revocation endpoint. Either token ends the whole consent. A token that does not count is no
// error (RFC 7009 §2.2).
func (v *visit) revokeToken() {
	token, refusal := oauth.ParseRevocation(v.w, v.r)
	if refusal != nil {
		oauth.Write(v.w, http.StatusBadRequest, refusal)
		return
	}
	s, err := v.bearerOf(token)
	switch _, notRefresh := signins.ReadGrant(token); {
	case s != nil && s.Consent == "":
		oauth.Write(v.w, http.StatusBadRequest, oauth.Error{Code: "unsupported_token_type",
			Description: "this token can only be revoked by ending its sign-in"})
		return
	case s != nil:
		err = v.endConsent(s.Identity.Subject,
			&iapmeshv1.EndConsentRequest{Subject: s.Identity.Subject, Id: s.Consent}, true)
	case notRefresh == nil:
		err = v.endConsent(ratelimit.Network(v.cfg.ClientIP(v.r, v.view)).String(),
			&iapmeshv1.EndConsentRequest{RefreshToken: token}, false)
	}
	if err != nil {
		v.w.Header().Set(retryAfter, "5")
		v.refuseToken(http.StatusServiceUnavailable, &oauth.Error{Code: "temporarily_unavailable",
			Description: "try again in a few seconds"}, err)
		return
	}
	oauth.Write(v.w, http.StatusOK, struct{}{})
}

// bearerOf returns the session of a token that opens an MCP route of this host; nil if it opens none. An error
// says that this cannot be told just now, or that the token is refused only on this node so far.
func (v *visit) bearerOf(token string) (s *session.Session, unknown error) {
	v.view.Config.HasRoute(v.host, func(r *resource.Route) bool {
		if r.MCP == nil {
			return false
		}
		var err error
		s, err = v.cfg.Verifier.VerifyBearer(v.view, r, token)
		if fault.Is(err, fault.Unavailable) || errors.Is(err, outbox.ErrSignedOut) {
			unknown = err
		}
		return s != nil
	})
	return s, unknown
}
