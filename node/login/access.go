package login

import (
	"cmp"
	"context"
	_ "embed"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/text/units"
	"github.com/iapmesh/iapmesh/node/internal/callsource"
	"github.com/iapmesh/iapmesh/node/internal/stalegroups"
	"github.com/iapmesh/iapmesh/node/page"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/session"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// A user asks for a temporary group, and an approver answers (docs/access-on-request.md):
//
//	billing.example.com   the refusal has a link →
//	auth.example.com      /.iapmesh/access/GROUP?rd=…   takes a reason and a duration, 303 →
//	auth.example.com      /.iapmesh/requests/ID?rd=…    waits; approvers answer here (request.go) →
//	billing.example.com   the address in rd
//
// The pages are on the sign-in host, because scripts of an application could press their buttons. A client that
// wants no page gets an AccessRequest.

// Paths on the sign-in host.
const (
	PathAccess   = Prefix + "access/"   // and the name of a temporary group
	PathRequests = Prefix + "requests/" // and the id of a request
)

const (
	codeAccess      = "access_request"
	defaultDuration = time.Hour
)

// accessRequests changes requests at the leader, for the user whose session token it gets.
type accessRequests interface {
	Ask(ctx context.Context, token, group, reason string, d time.Duration) (*iapmeshv1.AccessRequest, error)
	Approve(ctx context.Context, token, id string) (*iapmeshv1.AccessRequest, error)
	Refuse(ctx context.Context, token, id string) (*iapmeshv1.AccessRequest, error)
	Withdraw(ctx context.Context, token, id string) (*iapmeshv1.AccessRequest, error)
}

//go:embed access.html
var accessText string

var accessPage = lazy.Parse(page.Parse, accessText) // never written

// offer is a temporary group, as a user sees it who may ask for it.
type offer struct {
	*resource.TemporaryGroup
	Opens  string // the applications whose policies name it
	Open   string // the id of the user's open request; empty: they have none
	Member string // the id of the request that makes them a member; empty: they are none
	Until  string // the end of that
}

// accessForm is what accessPage shows.
type accessForm struct {
	offer
	User, Reason, Alert, Back string
	Durations                 []choice
	Longest                   string // the group's max
}

type choice struct {
	Value, Text string
	Chosen      bool
}

// serveAccess serves the pages for access requests. handled is false if the request is for another page.
func (v *visit) serveAccess() (handled bool, err error) {
	if v.cfg.Requests == nil || v.host != v.settings.SignInHost ||
		v.r.Method != http.MethodGet && v.r.Method != http.MethodPost {
		return false, nil
	}
	if v.r.URL.Path == pathWaitScript {
		writeWaitScript(v.w)
		return true, nil
	}

	group, isForm := strings.CutPrefix(v.r.URL.Path, PathAccess)
	id, isRequest := strings.CutPrefix(v.r.URL.Path, PathRequests)
	if !isForm && !isRequest {
		return false, nil
	}
	if ok, err := v.signedIn(); !ok {
		return true, err
	}

	switch {
	case isForm:
		return true, v.access(group)
	case id == "" && v.r.Method == http.MethodGet:
		v.listWaiting()
		return true, nil
	}
	return true, v.accessRequest(id)
}

// signedIn sets v.who, and v.aim if the URL says where the user came from. If ok is false and there is no
// error, it has redirected the browser to sign in.
func (v *visit) signedIn() (ok bool, err error) {
	post := v.r.Method == http.MethodPost
	if post && !v.sameOrigin() {
		return false, failure{kind: fault.Denied, code: "cross_site", title: "This form came from another site",
			text: "Nothing was changed.", links: v.portalLink()}
	}
	if t, err := parseReturn(v.host, escapeQuery(v.r.URL.Query().Get("rd"))); err == nil {
		if route, _, _ := t.route(v.view); route != nil { // any other address is ignored
			v.aim = t
		}
	}
	here := target{v.host, v.withReturn(v.r.URL.EscapedPath())}
	s, err := v.ownSession(here)
	switch {
	case err != nil:
		return false, err
	case !post && page.Wanted(v.r) &&
		(s == nil || stalegroups.ForRequests(v.view, &s.Identity) || v.mustCheck(s)):
		return false, v.begin(here, nil, wish{})
	case s == nil: // browsers block a form that is redirected to an identity provider
		return false, failure{kind: fault.Unauthenticated, title: "Your session has ended", text: "Nothing was changed.",
			links: []page.Link{{Text: "Sign in again", URL: here.url(v.port)}}}
	}

	v.who = s.Identity
	return true, nil
}

// withReturn adds to a path where the user came from.
func (v *visit) withReturn(path string) string {
	if v.aim.Host == "" {
		return path
	}
	return path + "?" + url.Values{"rd": {v.aim.address(v.port)}}.Encode()
}

// offers lists the groups that the user may ask for.
func (v *visit) offers() (all []offer) {
	for _, name := range slices.Sorted(maps.Keys(v.view.Config.TemporaryGroups)) {
		if v.cfg.Requests != nil && v.view.Config.MayAsk(&v.who, name) {
			all = append(all, v.offer(name))
		}
	}
	return all
}

func (v *visit) offer(name string) offer {
	o := offer{TemporaryGroup: v.view.Config.TemporaryGroups[name], Opens: v.opens(name)}
	var last time.Time
	for _, r := range v.view.AccessRequestsOf(v.who.Subject) {
		switch ends := state.Time(r.EndsAt); {
		case r.Group != name:
		case state.IsOpen(r, v.cfg.Now()):
			o.Open = r.Id
		case state.IsInForce(r, v.cfg.Now()) && ends.After(last) && v.whyInactive(r) == "":
			last, o.Member, o.Until = ends, r.Id, v.when(ends)
		}
	}
	return o
}

func (v *visit) opens(group string) string {
	const shown = 10
	var names []string
	for _, r := range v.view.Config.RoutesOf(group) {
		names = append(names, r.Called())
	}
	if len(names) > shown {
		names = append(names[:shown], "and "+phrase.Count(len(names)-shown, "other"))
	}
	return strings.Join(names, ", ")
}

// access shows the form with which the user asks for a group, and handles it.
func (v *visit) access(name string) error {
	if !v.view.Config.MayAsk(&v.who, name) { // also if there is no such group: others do not learn the names
		return v.mayNotAsk()
	}
	f := accessForm{offer: v.offer(name), User: cmp.Or(v.who.Email, v.who.Subject)}
	if v.aim.Host != "" {
		f.Back = v.aim.address(v.port)
	}
	d, status := min(defaultDuration, time.Duration(f.Max)), http.StatusOK
	switch {
	case v.r.Method == http.MethodGet && f.Open != "":
		v.redirect(codeAccess, v.withReturn(PathRequests+f.Open))
		return nil
	case v.r.Method == http.MethodGet:
	case v.form("answer") == "withdraw":
		return v.withdraw(name)
	default:
		r, err := v.ask(name, &d)
		if err == nil || !page.Wanted(v.r) || fault.Is(err, fault.Internal) {
			return v.changed(r, err)
		}
		f.Reason, f.Alert, status = v.form("reason"), whyNotChanged(err), fault.KindOf(err).HTTPStatus()
	}
	f.Durations, f.Longest = durations(time.Duration(f.Max), d), phrase.Duration(time.Duration(f.Max))
	accessPage().Write(v.w, status, codeAccess, f, "'self'")
	return nil
}

func (v *visit) mayNotAsk() error {
	var names []string
	for _, o := range v.offers() {
		names = append(names, o.Name)
	}
	text := "There are no groups that you can request."
	if len(names) > 0 {
		text = "You can request: " + strings.Join(names, ", ") + "."
	}
	return failure{kind: fault.Denied, code: codeAccess, title: "You may not ask for this group", text: text,
		links: v.portalLink()}
}

// ask sends the form to the leader. d is the default duration, and then the form's.
func (v *visit) ask(group string, d *time.Duration) (_ *iapmeshv1.AccessRequest, err error) {
	if text := v.form("duration"); text != "" {
		if *d, err = units.Duration(text); err != nil {
			return nil, err
		}
	}
	return v.cfg.Requests.Ask(v.withSource(), session.ReadCookie(v.r), group, v.form("reason"), *d)
}

// withSource returns the context for a call to the leader, whose audit record gets the user's address.
func (v *visit) withSource() context.Context {
	return callsource.Forward(v.r.Context(), v.cfg.ClientIP(v.r, v.view))
}

// withdraw ends the user's open request for a group, and their membership.
func (v *visit) withdraw(group string) error {
	var last *iapmeshv1.AccessRequest
	err := fault.New(fault.NotFound, "you have no open request for %s, and are no member", group)
	o := v.offer(group)
	for _, id := range []string{o.Open, o.Member} {
		if id == "" {
			continue
		}
		if last, err = v.answerRequest(id, "withdraw"); err != nil {
			break
		}
	}
	return v.changed(last, err)
}

// durations are the choices of the form.
func durations(longest, chosen time.Duration) (all []choice) {
	const day = 24 * time.Hour
	usual := []time.Duration{15 * time.Minute, time.Hour, 4 * time.Hour, 8 * time.Hour, day, 3 * day}
	usual = slices.DeleteFunc(usual, func(d time.Duration) bool { return d >= longest })
	for _, d := range append(usual, longest) {
		all = append(all, choice{d.String(), phrase.Duration(d), d == chosen})
	}
	return all
}
