// Package accessrequest serves the pages and JSON API with which users request a temporary group and
// approvers decide on those requests. It reads requests from this node's view, and sends every change to the
// leader, which authorizes it (node/control/grants).
package accessrequest

import (
	"cmp"
	"context"
	_ "embed"
	"maps"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/cluster/callsource"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/text/units"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// A user requests a temporary group, and an approver decides (docs/access-on-request.md):
//
//	billing.example.com   the access denied page has a link →
//	auth.example.com      /.iapmesh/access/GROUP?rd=…   asks for a reason and a duration, 303 →
//	auth.example.com      /.iapmesh/requests/ID?rd=…    waits; approvers decide here (request.go) →
//	billing.example.com   the URL in rd
//
// The pages are on the sign-in host so that an application's scripts cannot click their buttons. Clients that
// do not accept HTML receive an AccessRequest as JSON.

const (
	codeAccess      = "access_request"
	defaultDuration = time.Hour
)

// Leader creates and updates access requests at the leader, on behalf of the user identified by a session
// token.
type Leader interface {
	Ask(ctx context.Context, token, group, reason string, d time.Duration) (*iapmeshv1.AccessRequest, error)
	Approve(ctx context.Context, token, id string) (*iapmeshv1.AccessRequest, error)
	ApproveFor(ctx context.Context, token, id string, d time.Duration) (*iapmeshv1.AccessRequest, error)
	Refuse(ctx context.Context, token, id, reason string) (*iapmeshv1.AccessRequest, error)
	Withdraw(ctx context.Context, token, id string) (*iapmeshv1.AccessRequest, error)
}

// Handler serves one HTTP request.
type Handler struct {
	*web.Request
	leader Leader
	opens  func(r *web.Request, group string) []string
}

// For returns the Handler for an HTTP request. If leader is nil, users cannot request access. The opens
// function returns Offer.Opens for the request's user.
func For(r *web.Request, leader Leader, opens func(r *web.Request, group string) []string) *Handler {
	return &Handler{r, leader, opens}
}

//go:embed access.html
var accessText string

var accessPage = lazy.Parse(page.Parse, accessText) // read-only

// Offer describes a temporary group to a user who may request it.
type Offer struct {
	*resource.TemporaryGroup
	Opens  []string // the titles of the applications that the group applies to for this user
	Open   string   // ID of the user's open request, if any
	Member string   // ID of the request that made the user a member, if any
	Until  string   // when the membership expires
}

// accessForm is the template data for accessPage.
type accessForm struct {
	Offer
	User, Reason, Alert, Back string
	Durations                 []choice
	Longest                   string // the group's maximum duration
}

type choice struct {
	Value, Text string
	Chosen      bool
}

// Serve serves the pages for access requests. handled is false if the request is for another page.
func (h *Handler) Serve() (handled bool, err error) {
	if h.leader == nil || h.Host != h.Settings.SignInHost ||
		h.HTTP.Method != http.MethodGet && h.HTTP.Method != http.MethodPost {
		return false, nil
	}
	if h.HTTP.URL.Path == pathWaitScript {
		writeWaitScript(h.Writer)
		return true, nil
	}

	group, isForm := strings.CutPrefix(h.HTTP.URL.Path, web.PathAccess)
	id, isRequest := strings.CutPrefix(h.HTTP.URL.Path, web.PathRequests)
	if !isForm && !isRequest {
		return false, nil
	}
	if ok, err := h.SignedIn(); !ok {
		return true, err
	}

	switch {
	case isForm:
		return true, h.access(group)
	case id == "" && h.HTTP.Method == http.MethodGet:
		h.listWaiting()
		return true, nil
	}
	return true, h.accessRequest(id)
}

// Offers returns the temporary groups that the user may request. It does not set Opens.
func (h *Handler) Offers() (all []Offer) {
	for _, name := range slices.Sorted(maps.Keys(h.View.Config.TemporaryGroups)) {
		if h.leader != nil && h.View.Config.MayAsk(&h.Who, name) {
			all = append(all, h.offer(name))
		}
	}
	return all
}

func (h *Handler) offer(name string) Offer {
	o := Offer{TemporaryGroup: h.View.Config.TemporaryGroups[name]}
	var last time.Time
	for _, r := range h.View.AccessRequestsOf(h.Who.Subject) {
		switch ends := state.Time(r.EndsAt); {
		case r.Group != name:
		case state.IsOpen(r, h.Now()):
			o.Open = r.Id
		case state.IsInForce(r, h.Now()) && ends.After(last) && h.whyInactive(r) == "":
			last, o.Member, o.Until = ends, r.Id, h.When(ends)
		}
	}
	return o
}

// OpensText abbreviates Opens for a page.
func (o Offer) OpensText() string {
	const shown = 10
	if len(o.Opens) > shown {
		return strings.Join(o.Opens[:shown], ", ") + ", and " + phrase.Count(len(o.Opens)-shown, "other")
	}
	return strings.Join(o.Opens, ", ")
}

// access serves the form for requesting a temporary group, and handles its submission.
func (h *Handler) access(name string) error {
	// Unknown groups get the same error, so that users cannot discover which groups exist.
	if !h.View.Config.MayAsk(&h.Who, name) {
		return h.mayNotAsk()
	}

	f := accessForm{Offer: h.offer(name), User: cmp.Or(h.Who.Email, h.Who.Subject)}
	if h.Aim.Host != "" {
		f.Back = h.Aim.Address(h.Port)
	}

	d, status := min(defaultDuration, time.Duration(f.Max)), http.StatusOK
	switch {
	case h.HTTP.Method == http.MethodGet && f.Open != "":
		h.Redirect(codeAccess, h.WithReturn(web.PathRequests+f.Open))
		return nil
	case h.HTTP.Method == http.MethodGet:
	case h.Form("answer") == "withdraw":
		return h.withdraw(name)
	default:
		r, err := h.ask(name, &d)
		if err == nil || !page.Wanted(h.HTTP) || fault.Is(err, fault.Internal) {
			return h.changed(r, err)
		}
		f.Reason, f.Alert, status = h.Form("reason"), whyNotChanged(err), fault.KindOf(err).HTTPStatus()
	}

	f.Opens = h.opens(h.Request, name)
	f.Durations, f.Longest = durations(time.Duration(f.Max), d), phrase.Duration(time.Duration(f.Max))
	accessPage().Write(h.Writer, status, codeAccess, f, "'self'")
	return nil
}

func (h *Handler) mayNotAsk() error {
	var names []string
	for _, o := range h.Offers() {
		names = append(names, o.Name)
	}
	text := "There are no groups that you can request."
	if len(names) > 0 {
		text = "You can request: " + strings.Join(names, ", ") + "."
	}
	return web.Failure{Kind: fault.Denied, Code: codeAccess, Title: "You may not ask for this group", Text: text,
		Links: h.PortalLink()}
}

// ask sends the submitted request to the leader. On entry, *d is the default duration. It is overwritten if
// the form specifies a duration.
func (h *Handler) ask(group string, d *time.Duration) (_ *iapmeshv1.AccessRequest, err error) {
	if text := h.Form("duration"); text != "" {
		if *d, err = units.Duration(text); err != nil {
			return nil, err
		}
	}
	return h.leader.Ask(h.withSource(), session.ReadCookie(h.HTTP), group, h.Form("reason"), *d)
}

// withSource returns a context that passes the user's IP address to the leader, for its audit record.
func (h *Handler) withSource() context.Context {
	return callsource.Forward(h.HTTP.Context(), h.ClientIP(h.HTTP, h.View))
}

// withdraw withdraws the user's open request for a group and ends their membership.
func (h *Handler) withdraw(group string) error {
	var last *iapmeshv1.AccessRequest
	err := fault.New(fault.NotFound, "you have no open request for %s, and are no member", group)
	o := h.offer(group)
	for _, id := range []string{o.Open, o.Member} {
		if id == "" {
			continue
		}
		if last, err = h.answerRequest(id, "withdraw"); err != nil {
			break
		}
	}
	return h.changed(last, err)
}

// durations returns the durations that the form offers, up to longest.
func durations(longest, chosen time.Duration) (all []choice) {
	const day = 24 * time.Hour
	usual := []time.Duration{15 * time.Minute, time.Hour, 4 * time.Hour, 8 * time.Hour, day, 3 * day}
	usual = slices.DeleteFunc(usual, func(d time.Duration) bool { return d >= longest })
	for _, d := range append(usual, longest) {
		all = append(all, choice{d.String(), phrase.Duration(d), d == chosen})
	}
	return all
}
