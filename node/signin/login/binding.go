package login

import (
	"crypto/rand"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// A ticket hands a sign-in from the sign-in host to an application's host, and travels in a URL there.
// Redeeming it requires a state cookie, but that is not enough: a script in the application can open a
// sign-in that an attacker started, in which case the attacker knows that cookie. If the script could also
// read the URL, the attacker would have the user's session.
//
// The script could read the URL by installing a service worker, or if any page were rendered at that URL.
// Examples are an error page from a load balancer, or from a server whose limits the script exceeded by
// setting many cookies. A ticket therefore also requires a binding cookie, which the sign-in host or a return
// host sets and no script can read.
//
// If the sign-in host cannot set a cookie for the application's domain, the ticket goes through that domain's
// return host, where no script can see the cookie's value in the URL.

// binding is the cookie that binds a ticket to a browser. It cannot have the __Host- prefix, because another
// host reads it.
type binding struct {
	Host  string `json:"h"` // the application's host
	Name  string `json:"n"`
	Value string `json:"v"`
}

func bindingName(t *ticket) string { return "__Secure-iapmesh_handoff_" + t.ID[:min(len(t.ID), 12)] }

// bindTicket binds a ticket to this browser, if the sign-in host or a return host can set a cookie for the
// ticket's host. Otherwise it isolates the window from its opener. It returns the host to send the ticket to
// next: either the ticket's own host, or the return host that must first set the cookie.
func (v *visit) bindTicket(t *ticket, host string) (next string, c binding) {
	by, domain := v.Settings.ReturnHost(host)
	// Browsers always send Sec-Fetch-Mode, and scripts cannot change it. Other clients may not support domain
	// cookies.
	if by == "" || v.HTTP.Header.Get("Sec-Fetch-Mode") == "" {
		v.Writer.Header().Set("Cross-Origin-Opener-Policy", "same-origin")
		return host, c
	}
	c = binding{host, bindingName(t), rand.Text()}
	t.Browser = stateHash(host, c.Value)
	if by == v.Host {
		v.bind(c, domain, seenFor)
		return host, c
	}
	return by, c
}

// bind sets the binding cookie for a domain. A negative life deletes the cookie.
func (v *visit) bind(c binding, domain string, life time.Duration) {
	http.SetCookie(v.Writer, &http.Cookie{
		Name: c.Name, Value: c.Value, Domain: domain, Path: pathHandoff, MaxAge: int(life.Seconds()),
		HttpOnly: true, Secure: true, SameSite: http.SameSiteLaxMode,
	})
}

// bound reports whether a ticket came from the browser to which the sign-in host gave it.
func (v *visit) bound(t *ticket) bool {
	return t.Browser == "" || sameState(t.Browser, v.Host, cookieValue(v.HTTP, bindingName(t)))
}

func (v *visit) unbind(t *ticket) {
	if _, domain := v.Settings.ReturnHost(v.Host); t.Browser != "" && domain != "" {
		v.bind(binding{Name: bindingName(t)}, domain, -time.Second)
	}
}

// passTicket serves /.iapmesh/handoff on a return host. It sets the binding cookie and redirects the ticket
// to its host. The binding and the ticket must both come from the sign-in host, which prevents an open
// redirect.
func (v *visit) passTicket() error {
	query := v.HTTP.URL.Query()
	var c binding
	b, err := v.boxes(v.View)
	if err == nil {
		err = b.openJSON(sealedBinding, v.Host, query.Get("binding"), &c)
	}

	if err == nil {
		var t web.Target
		if t, _, err = v.openTicket(c.Host, query.Get("ticket")); err == nil {
			_, _, err = t.Route(v.View)
		}
	}

	by, domain := v.Settings.ReturnHost(c.Host)
	switch {
	case fault.Is(err, fault.Unavailable):
		return err
	case err != nil || by != v.Host:
		return cannotFinish(err)
	default:
		v.bind(c, domain, seenFor)
		v.Redirect("sign_in", handoffAt(c.Host, url.Values{"ticket": {query.Get("ticket")}}).URL(v.Port))
	}
	return nil
}

// hasTicket reports whether the request's URL contains a ticket.
func hasTicket(r *http.Request) bool { return r.URL.Path == pathHandoff && r.URL.Query().Has("ticket") }

// redirectToFailure redirects to a page that explains f, so that no page is rendered at a URL with a ticket.
func (v *visit) redirectToFailure(f web.Failure) {
	why := f.Kind.String()
	if f.Code == web.CodeBlocked || f.Code == web.CodeRestored {
		why = f.Code
	}
	query := url.Values{"failed": {why}}
	if id := v.Writer.Header().Get(web.HeaderRequestID); isRequestID(id) {
		query.Set("request", id)
	}
	if v.Aim.URI != "" {
		query.Set("rd", v.Aim.URI)
	}
	v.Redirect(f.Code, pathHandoff+"?"+query.Encode())
}

// explainTicket serves the page that explains why a ticket was refused. Anyone can forge its URL, so the page
// has no side effects and links only to an application on this host.
func (v *visit) explainTicket() error {
	query := v.HTTP.URL.Query()
	links := v.PortalLink()
	if t, err := web.ParseTarget(v.Host, query.Get("rd")); err == nil {
		if _, _, err := t.Route(v.View); err == nil {
			links, v.Aim = []page.Link{{Text: "Open it again", URL: t.URL(v.Port)}}, t
		}
	}

	id := query.Get("request")
	if !isRequestID(id) {
		id = ""
	}

	err := fault.New(fault.Invalid, "ticket")
	switch why := query.Get("failed"); why {
	case web.CodeBlocked:
		err = session.ErrBlocked
	case web.CodeRestored:
		err = session.ErrClosed
	default:
		for _, kind := range fault.Kinds() {
			if kind.String() == why {
				err = fault.New(kind, "ticket")
			}
		}
	}

	if fault.Is(err, fault.Invalid) || fault.Is(err, fault.Unauthenticated) {
		f := cannotFinish(nil, links...)
		f.RequestID = id
		return f
	}

	f := v.FailureOf(err)
	f.Err, f.Links, f.RequestID = nil, links, id // already recorded when the ticket was refused
	return f
}

// isRequestID reports whether id has the format of a request ID. The ID comes from a URL that anyone can
// forge and is shown on a page, so it must not be able to contain words.
func isRequestID(id string) bool {
	return len(id) >= 16 && len(id) <= 64 && strings.Trim(id, "0123456789abcdef-") == ""
}
