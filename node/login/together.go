package login

import (
	"net/url"
	"slices"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/login/internal/web"
)

// A page can call the API of another host only if the browser has a session there, and a call cannot sign
// anybody in. Therefore a sign-in at one host of a list (sign_in_together) goes on to the others before the
// user sees the page, one after the other. Each is a sign-in like any other, with its own state cookie and
// ticket. Only what it leads to is special: web.PathTogether, with the address that the user asked for.

// signInTogether is /.iapmesh/sign_in/together?rd=ADDRESS on a host of a list.
func (v *visit) signInTogether() error {
	t, err := web.ParseTarget(v.Host, v.HTTP.URL.RequestURI())
	if err == nil {
		_, err = v.asked(t)
	}
	if err != nil {
		return web.Failure{Kind: fault.Invalid, Title: "This link is not valid",
			Text: "The return URL does not belong to an application in this list.", Err: err}
	}
	return v.begin(t, t.Match(v.View), wish{})
}

// asked is the address that the user asked for, if t is a step on the way there; otherwise t.
func (v *visit) asked(t web.Target) (web.Target, error) {
	u, err := url.ParseRequestURI(t.URI)
	if err != nil || u.Path != web.PathTogether {
		return t, nil
	}
	to, err := web.ParseReturn(t.Host, u.Query().Get("rd"))
	if err != nil {
		return t, err
	}
	if !slices.Contains(v.Settings.SignedInWith(to.Host), t.Host) {
		return t, fault.New(fault.Invalid, "users do not sign in to %s together with %s", t.Host, to.Host)
	}
	_, _, err = to.Route(v.View)
	return to, err
}

// onward is where the browser goes once it has a session for t, or cannot get one: to the next host of the
// list, and after the last one to what the user asked for.
func (v *visit) onward(t web.Target) string {
	to, err := v.asked(t)
	if err != nil { // the configuration has changed
		return v.SignInURL(web.PathRoutes, nil)
	}
	hosts := v.Settings.SignedInWith(to.Host)
	if i := slices.Index(hosts, t.Host) + 1; i < len(hosts) {
		step := func(to web.Target) web.Target {
			return web.Target{Host: hosts[i],
				URI: web.PathTogether + "?" + url.Values{"rd": {to.Address(v.Port)}}.Encode()}
		}
		next := step(to)
		if len(next.URI) > maxURI && to.Size() > maxShort {
			next = step(to.Alias(v.View, to.Match(v.View)))
		}
		if len(next.URI) <= maxURI {
			return next.URL(v.Port)
		}
	}
	return to.URL(v.Port)
}
