package login

import (
	"cmp"
	"context"
	_ "embed"
	"maps"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/text/units"
	"github.com/iapmesh/iapmesh/node/internal/callsource"
	"github.com/iapmesh/iapmesh/node/login/internal/web"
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
	PathAccess   = web.PathAccess   // and the name of a temporary group
	PathRequests = web.PathRequests // and the id of a request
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
	if v.cfg.Requests == nil || v.Host != v.Settings.SignInHost ||
		v.HTTP.Method != http.MethodGet && v.HTTP.Method != http.MethodPost {
		return false, nil
	}
	if v.HTTP.URL.Path == pathWaitScript {
		writeWaitScript(v.Writer)
		return true, nil
	}

	group, isForm := strings.CutPrefix(v.HTTP.URL.Path, PathAccess)
	id, isRequest := strings.CutPrefix(v.HTTP.URL.Path, PathRequests)
	if !isForm && !isRequest {
		return false, nil
	}
	if ok, err := v.SignedIn(); !ok {
		return true, err
	}

	switch {
	case isForm:
		return true, v.access(group)
	case id == "" && v.HTTP.Method == http.MethodGet:
		v.listWaiting()
		return true, nil
	}
	return true, v.accessRequest(id)
}

// offers lists the groups that the user may ask for.
func (v *visit) offers() (all []offer) {
	for _, name := range slices.Sorted(maps.Keys(v.View.Config.TemporaryGroups)) {
		if v.cfg.Requests != nil && v.View.Config.MayAsk(&v.Who, name) {
			all = append(all, v.offer(name))
		}
	}
	return all
}

func (v *visit) offer(name string) offer {
	o := offer{TemporaryGroup: v.View.Config.TemporaryGroups[name], Opens: v.opens(name)}
	var last time.Time
	for _, r := range v.View.AccessRequestsOf(v.Who.Subject) {
		switch ends := state.Time(r.EndsAt); {
		case r.Group != name:
		case state.IsOpen(r, v.cfg.Now()):
			o.Open = r.Id
		case state.IsInForce(r, v.cfg.Now()) && ends.After(last) && v.whyInactive(r) == "":
			last, o.Member, o.Until = ends, r.Id, v.When(ends)
		}
	}
	return o
}

func (v *visit) opens(group string) string {
	const shown = 10
	var names []string
	for _, r := range v.View.Config.RoutesOf(group) {
		names = append(names, r.Called())
	}
	if len(names) > shown {
		names = append(names[:shown], "and "+phrase.Count(len(names)-shown, "other"))
	}
	return strings.Join(names, ", ")
}

// access shows the form with which the user asks for a group, and handles it.
func (v *visit) access(name string) error {
	if !v.View.Config.MayAsk(&v.Who, name) { // also if there is no such group: others do not learn the names
		return v.mayNotAsk()
	}
	f := accessForm{offer: v.offer(name), User: cmp.Or(v.Who.Email, v.Who.Subject)}
	if v.Aim.Host != "" {
		f.Back = v.Aim.Address(v.Port)
	}
	d, status := min(defaultDuration, time.Duration(f.Max)), http.StatusOK
	switch {
	case v.HTTP.Method == http.MethodGet && f.Open != "":
		v.Redirect(codeAccess, v.WithReturn(PathRequests+f.Open))
		return nil
	case v.HTTP.Method == http.MethodGet:
	case v.Form("answer") == "withdraw":
		return v.withdraw(name)
	default:
		r, err := v.ask(name, &d)
		if err == nil || !page.Wanted(v.HTTP) || fault.Is(err, fault.Internal) {
			return v.changed(r, err)
		}
		f.Reason, f.Alert, status = v.Form("reason"), whyNotChanged(err), fault.KindOf(err).HTTPStatus()
	}
	f.Durations, f.Longest = durations(time.Duration(f.Max), d), phrase.Duration(time.Duration(f.Max))
	accessPage().Write(v.Writer, status, codeAccess, f, "'self'")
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
	return web.Failure{Kind: fault.Denied, Code: codeAccess, Title: "You may not ask for this group", Text: text,
		Links: v.PortalLink()}
}

// ask sends the form to the leader. d is the default duration, and then the form's.
func (v *visit) ask(group string, d *time.Duration) (_ *iapmeshv1.AccessRequest, err error) {
	if text := v.Form("duration"); text != "" {
		if *d, err = units.Duration(text); err != nil {
			return nil, err
		}
	}
	return v.cfg.Requests.Ask(v.withSource(), session.ReadCookie(v.HTTP), group, v.Form("reason"), *d)
}

// withSource returns the context for a call to the leader, whose audit record gets the user's address.
func (v *visit) withSource() context.Context {
	return callsource.Forward(v.HTTP.Context(), v.cfg.ClientIP(v.HTTP, v.View))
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
