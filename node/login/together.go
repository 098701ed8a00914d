package login

import (
	"net/url"
	"slices"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// A page can call the API of another host only if the browser has a session there, and a call cannot sign
// anybody in. Therefore a sign-in at one host of a list (sign_in_together) goes on to the others before the
// user sees the page, one after the other. Each is a sign-in like any other, with its own state cookie and
// ticket. Only what it leads to is special: pathTogether, with the address that the user asked for.

// signInTogether is /.iapmesh/sign_in/together?rd=ADDRESS on a host of a list.
func (v *visit) signInTogether() error {
	t, err := parseTarget(v.host, v.r.URL.RequestURI())
	if err == nil {
		_, err = v.asked(t)
	}
	if err != nil {
		return failure{kind: fault.Invalid, title: "This link is not valid",
			text: "The return URL does not belong to an application in this list.", err: err}
	}
	return v.begin(t, t.match(v.view), wish{})
}

// asked is the address that the user asked for, if t is a step on the way there; otherwise t.
func (v *visit) asked(t target) (target, error) {
	u, err := url.ParseRequestURI(t.URI)
	if err != nil || u.Path != pathTogether {
		return t, nil
	}
	to, err := parseReturn(t.Host, u.Query().Get("rd"))
	if err != nil {
		return t, err
	}
	if !slices.Contains(v.settings.SignedInWith(to.Host), t.Host) {
		return t, fault.New(fault.Invalid, "users do not sign in to %s together with %s", t.Host, to.Host)
	}
	_, _, err = to.route(v.view)
	return to, err
}

// onward is where the browser goes once it has a session for t, or cannot get one: to the next host of the
// list, and after the last one to what the user asked for.
func (v *visit) onward(t target) string {
	to, err := v.asked(t)
	if err != nil { // the configuration has changed
		return v.signInURL(pathRoutes, nil)
	}
	hosts := v.settings.SignedInWith(to.Host)
	if i := slices.Index(hosts, t.Host) + 1; i < len(hosts) {
		step := func(to target) target {
			return target{hosts[i], pathTogether + "?" + url.Values{"rd": {to.address(v.port)}}.Encode()}
		}
		next := step(to)
		if len(next.URI) > maxURI && to.size() > maxShort {
			next = step(to.alias(v.view, to.match(v.view)))
		}
		if len(next.URI) <= maxURI {
			return next.url(v.port)
		}
	}
	return to.url(v.port)
}
