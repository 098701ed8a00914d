package login

import (
	"net/url"
	"slices"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
)

// A page can call another host's API only if the browser has a session there, and an API call cannot sign a
// user in. A sign-in at one host in a sign_in_together list therefore continues through the other hosts in
// turn before the user sees the page. Each step is an ordinary sign-in with its own state cookie and ticket.
// Only its target is special: web.PathTogether, with the URL that the user requested.

// signInTogether serves /.iapmesh/sign_in/together?rd=ADDRESS on a host in a sign_in_together list.
func (v *visit) signInTogether() error {
	t, err := web.ParseTarget(v.Host, v.HTTP.URL.RequestURI())
	if err == nil {
		_, err = v.finalTarget(t)
	}
	if err != nil {
		return web.Failure{Kind: fault.Invalid, Title: "This link is not valid",
			Text: "The return URL does not belong to an application in this list.", Err: err}
	}
	return v.begin(t, t.Match(v.View), signInOptions{})
}

// finalTarget returns the URL that the user requested if t is an intermediate sign_in_together step, and
// otherwise t.
func (v *visit) finalTarget(t web.Target) (web.Target, error) {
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

// nextURL returns where to redirect the browser once it has a session for t, or cannot get one. This is the
// next host in the sign_in_together list or, after the last host, the URL that the user requested.
func (v *visit) nextURL(t web.Target) string {
	to, err := v.finalTarget(t)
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
