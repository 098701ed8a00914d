package mcpauth

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/internal/ratelimit"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/oauth"
	"github.com/iapmesh/iapmesh/node/signin/outbox"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Users disconnect MCP clients on a page of the sign-in host. Clients disconnect themselves by revoking a
// token (RFC 7009).

// connected is the template data for clientsPage.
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

// clients serves the page that lists the user's consents, and handles the form that revokes a consent.
func (h *handler) clients() error {
	if ok, err := h.SignedIn(); !ok {
		return err
	}
	if h.HTTP.Method == http.MethodPost {
		return h.disconnect()
	}

	list, err := h.listConsents(h.Who.Subject, "")
	if err != nil {
		return web.Failure{Kind: fault.Unavailable, Title: "Your MCP clients cannot be listed now",
			Text: "Try again in a few seconds.", Links: h.PortalLink(), Err: err}
	}

	data := connected{User: cmp.Or(h.Who.Email, h.Who.Subject), Portal: web.PathRoutes}
	for _, c := range list.Consents {
		route := cmp.Or(c.Route, "An MCP server")
		if r := h.View.Config.Route(c.Route); r != nil {
			route = r.Called()
		}
		data.Clients = append(data.Clients, connectedClient{c.Id, cmp.Or(c.Client, "a client"), route,
			h.When(c.AllowedAt.AsTime()), h.When(c.EndsAt.AsTime())})
	}

	clientsPage().Write(h.Writer, http.StatusOK, "mcp_clients", data, "'self'")
	return nil
}

func (h *handler) disconnect() error {
	req := &iapmeshv1.EndConsentRequest{Subject: h.Who.Subject, Id: h.Form("end")}
	if err := h.endConsent(h.Who.Subject, req, false); err != nil {
		title, text := "The client cannot be disconnected now", "Try again in a few seconds."
		if errors.Is(err, errConsentQueued) {
			title = "The client is not disconnected everywhere yet"
			text = "This server now refuses the client and will notify the other servers as soon as it can."
		}
		return web.Failure{Kind: fault.Unavailable, Title: title, Text: text,
			Links: []page.Link{{Text: "Show your MCP clients", URL: web.PathClients}}, Err: err}
	}
	h.Redirect("mcp_disconnected", h.SignInURL(web.PathClients, nil))
	return nil
}

var (
	errConsentCalls   = fault.New(fault.Exhausted, "too many requests about MCP clients")
	errConsentQueued  = fault.New(fault.Unavailable, "the request is queued until the leader accepts it")
	errConsentUnsaved = fault.New(fault.Unavailable, "the request could be neither delivered nor queued")
)

func (h *handler) listConsents(subject, sessionID string) (*iapmeshv1.ListConsentsResponse, error) {
	if !h.consentCalls.Allow(subject, h.Now()) {
		return nil, errConsentCalls
	}
	ctx, cancel := context.WithTimeout(h.HTTP.Context(), leaderTimeout)
	defer cancel()
	return h.cfg.Consents.ListConsents(ctx,
		&iapmeshv1.ListConsentsRequest{Subject: subject, SessionId: sessionID})
}

// endConsent ends a consent. It returns nil if the consent has ended or does not exist. by is the key for the
// rate limit. See outbox.Outbox.EndConsent for the meaning of verified.
func (h *handler) endConsent(by string, req *iapmeshv1.EndConsentRequest, verified bool) error {
	if !h.consentCalls.Allow(by, h.Now()) {
		return errConsentCalls
	}
	ctx, cancel := context.WithTimeout(h.HTTP.Context(), leaderTimeout)
	defer cancel()

	switch h.cfg.Outbox.EndConsent(ctx, req, verified) {
	case outbox.Delivered:
		return nil
	case outbox.Queued:
		return errConsentQueued
	default:
		return errConsentUnsaved
	}
}

// consentEnds returns the latest time at which a consent given now will expire. It asks the leader, because
// only the leader knows whether it can keep rechecking the sign-in with the provider.
func (h *handler) consentEnds(s *session.Session, key string) time.Time {
	if h.cfg.Consents != nil && h.cfg.AwaitLeader(h.Request, s, key) == nil {
		if list, _ := h.listConsents(s.Identity.Subject, s.ID); list.GetSessionEndsAt() != nil {
			return list.SessionEndsAt.AsTime()
		}
	}
	return s.SignedInAt.Add(time.Duration(h.Settings.Session.Max))
}

// revokeToken serves the revocation endpoint. Revoking either the access token or the refresh token ends the
// whole consent. An invalid token is not an error (RFC 7009 §2.2).
func (h *handler) revokeToken() {
	token, refusal := oauth.ParseRevocation(h.Writer, h.HTTP)
	if refusal != nil {
		oauth.Write(h.Writer, http.StatusBadRequest, refusal)
		return
	}

	s, err := h.bearerOf(token)
	switch _, notRefresh := signins.ReadGrant(token); {
	case s != nil && s.Consent == "":
		oauth.Write(h.Writer, http.StatusBadRequest, oauth.Error{Code: "unsupported_token_type",
			Description: "this token can only be revoked by ending its sign-in"})
		return
	case s != nil:
		err = h.endConsent(s.Identity.Subject,
			&iapmeshv1.EndConsentRequest{Subject: s.Identity.Subject, Id: s.Consent}, true)
	case notRefresh == nil:
		err = h.endConsent(ratelimit.Network(h.ClientIP(h.HTTP, h.View)).String(),
			&iapmeshv1.EndConsentRequest{RefreshToken: token}, false)
	}

	if err != nil {
		h.Writer.Header().Set("Retry-After", "5")
		h.refuseToken(http.StatusServiceUnavailable, &oauth.Error{Code: "temporarily_unavailable",
			Description: "try again in a few seconds"}, err)
		return
	}
	oauth.Write(h.Writer, http.StatusOK, struct{}{})
}

// bearerOf returns the session of a token that is valid for an MCP route on this host, or nil. It returns an
// error if validity cannot be determined right now, or if the session's sign-out is still queued on this
// node, so that other nodes still accept the token.
func (h *handler) bearerOf(token string) (s *session.Session, unknown error) {
	h.View.Config.HasRoute(h.Host, func(r *resource.Route) bool {
		if r.MCP == nil {
			return false
		}
		var err error
		s, err = h.Verifier.VerifyBearer(h.View, r, token)
		if fault.Is(err, fault.Unavailable) || errors.Is(err, outbox.ErrSignedOut) {
			unknown = err
		}
		return s != nil
	})
	return s, unknown
}
