package login

import (
	"crypto/rand"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/login/internal/web"
	"github.com/iapmesh/iapmesh/node/page"
	"github.com/iapmesh/iapmesh/node/session"
)

// A ticket passes through an address of the application's host. A script of the application can open a
// sign-in that an attacker has begun, and the attacker then knows the state cookie that the ticket asks for.
// If the script got to see the address, the attacker would have the user's session. It could see it if a page
// were shown there, an error page of a load balancer or a server whose limits the script has exceeded by many
// cookies, or if it had installed a service worker. Therefore a ticket also asks for a cookie that the
// user's browser gets from a host for sign-in, and that no script can read.
//
// If the sign-in host cannot set a cookie for the application's domain, the ticket takes the way over the
// return host of that domain. There, no script sees the cookie's value in the address.

// binding is that cookie. They cannot be __Host- cookies: another host reads them.
type binding struct {
	Host  string `json:"h"` // of the application
	Name  string `json:"n"`
	Value string `json:"v"`
}

func bindingName(t *ticket) string { return "__Secure-iapmesh_handoff_" + t.ID[:min(len(t.ID), 12)] }

// bindTicket makes a ticket work in this browser alone, if a host for sign-in can set a cookie for the
// ticket's host. Otherwise it takes the window out of reach of whoever opened it. It returns where the ticket
// goes next: to its host, or first to the return host, which has to set the cookie.
func (v *visit) bindTicket(t *ticket, host string) (next string, c binding) {
	by, domain := v.Settings.ReturnHost(host)
	// Browsers say how they fetch, and no script can change that. Other clients may not know cookies of a
	// domain.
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

// bind sets the cookie for a domain; with a negative life, the browser forgets it.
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

// passTicket is /.iapmesh/handoff on a return host: it sets the cookie and sends the ticket to its host. Both
// must come from the sign-in host, so nobody is led elsewhere.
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

// inAddress reports whether a request's address holds a ticket.
func inAddress(r *http.Request) bool { return r.URL.Path == pathHandoff && r.URL.Query().Has("ticket") }

// leaveTicket leads to a page that says what f says, under an address without the ticket.
func (v *visit) leaveTicket(f web.Failure) {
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

// explainTicket is that page. Anybody can write its address: it does nothing, and leads nowhere but to an
// application of this host.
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
	f.Err, f.Links, f.RequestID = nil, links, id // it was recorded when the ticket came
	return f
}

// isRequestID reports whether a text looks like the id of a request. It comes from an address, which anybody
// can write, and a page shows it: it must not hold words.
func isRequestID(id string) bool {
	return len(id) >= 16 && len(id) <= 64 && strings.Trim(id, "0123456789abcdef-") == ""
}
