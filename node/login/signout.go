package login

import (
	"cmp"
	"context"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/page"
	"github.com/iapmesh/iapmesh/node/session"
)

const endFor = 5 * time.Second

// signOutNote goes from the host on which a user signed out to the sign-in host, whose cookie goes too. It is
// sealed, so that nobody can sign a user out by a link.
type signOutNote struct {
	Session string `json:"s"`
	Ended   bool   `json:"e"` // in every region
	At      int64  `json:"t"`
}

var signOutPage = page.Parse(`{{define "title"}}Sign out{{end}}
{{define "body"}}<h1>Sign out?</h1>
{{if .Name}}<p>You are signed in as <strong>{{.Name}}</strong>.</p>{{end}}<p>This ends your session on every application, in every region, and at your identity provider if that allows it.</p>
<form method="post" action="` + PathSignOut + `"><button>Sign out</button></form>{{end}}`) // never written

// confirmSignOut shows the form: a link must not sign anybody out.
func (v *visit) confirmSignOut() {
	name := ""
	if s, err := v.identify(session.ReadCookie(v.r)); err == nil {
		name = cmp.Or(s.Identity.Email, s.Identity.Subject)
	}
	// The answer to the form leads on to the sign-in host.
	signOutPage.Write(v.w, http.StatusOK, "sign_out", struct{ Name string }{name}, "'self'",
		"https://"+v.settings.SignInHost+v.port)
}

// signOut ends the session in every region, then here and on the sign-in host. The cookies of other hosts
// stay, and are worth nothing: all hosts share the session's id.
func (v *visit) signOut() {
	if !v.sameOrigin() {
		v.fail(failure{kind: fault.Denied, code: "cross_site", title: "This form came from another site",
			text: "Use the form on this page to sign out.", links: []page.Link{{Text: "Sign out", URL: PathSignOut}}})
		return
	}
	b, boxErr := v.boxes(v.view)
	s, err := v.identify(session.ReadCookie(v.r))
	var renewErr error
	if err != nil { // its token has expired, but connections may outlast that
		s, renewErr = v.renewable()
	}
	if s == nil && v.host == v.settings.SignInHost { // or another host has one
		s = v.account(b).signIn()
	}
	session.ClearCookie(v.w, v.r)
	v.clearCookie(stateCookie)
	if s == nil && (renewErr == nil || fault.Is(renewErr, fault.Unauthenticated)) { // nothing is left to end
		v.redirect("signed_out", v.signInURL(pathComplete, nil))
		return
	}
	left := signOutNote{At: v.cfg.Now().Unix()}
	if s != nil {
		left.Session, left.Ended = s.ID, v.end(s)
		if newest := s.Open.Successor; newest != "" && left.Ended {
			left.Session, left.Ended = newest, v.end(&session.Session{ID: newest, Identity: s.Identity})
		}
	}
	var query url.Values
	if boxErr == nil {
		if note, err := b.sealJSON(sealedSignOut, "", left); err == nil {
			query = url.Values{"note": {note}}
		}
	}
	code := "signed_out"
	if !left.Ended {
		code = SignedOutHere
	}
	v.redirect(code, v.signInURL(pathComplete, query))
}

// renewable returns the session that the request's renewal cookie proves. Both are nil if there is no cookie.
func (v *visit) renewable() (*session.Session, error) {
	id, secret := session.ReadRenewal(v.r)
	if id == "" {
		return nil, nil
	}
	n, err := v.renewBy(v.r, v.view, v.host, id, secret, nil)
	if err != nil {
		return nil, err
	}
	_, s, err := n.Wait(v.r.Context())
	return s, err
}

// SignedOutHere names, in page.ResponseHeader, a sign-out of which the other regions could not be told.
const SignedOutHere = "signed_out_here"

// end ends a session in every region and records it. It reports whether every region will know; a user who
// wants to leave is let go all the same.
func (v *visit) end(s *session.Session) bool {
	ctx, cancel := context.WithTimeout(v.r.Context(), endFor)
	defer cancel()
	err := v.cfg.Leader.EndSession(ctx, s.ID, s.Identity.Subject, session.ReadCookie(v.r))
	if err != nil {
		v.cfg.Logger.WarnContext(v.r.Context(), "cannot revoke a session: the user is signed out on this host "+
			"only", "error", err)
	}
	if err := v.recordSignOut(s, err == nil); err != nil {
		v.cfg.Logger.ErrorContext(v.r.Context(), "sign-out not recorded", "error", err)
	}
	return err == nil
}

// signedOut is /.iapmesh/sign_out/complete on the sign-in host. Anybody can lead a browser here: without the
// note of a sign-out of this very browser, or the provider's word on one, it ends nothing.
func (v *visit) signedOut() {
	var note signOutNote
	b, err := v.boxes(v.view)
	if err == nil {
		err = b.openJSON(sealedSignOut, "", v.r.URL.Query().Get("note"), &note)
	}
	valid := err == nil && v.cfg.Now().Unix()-note.At <= int64(attemptLife/time.Second)
	own, err := v.identify(session.ReadCookie(v.r))
	last := v.account(b)
	if valid && slices.Contains(last.sessions(), note.Session) {
		if own != nil && slices.Contains(last.sessions(), own.ID) {
			own = nil
		}
		v.endOthers(last, &note)
		last.Session, last.Earlier = note.Session, nil
	}
	if err != nil || own == nil || valid && own.ID == note.Session {
		session.ClearCookie(v.w, v.r)
		own = nil
	}
	m := page.Message{Title: "You are signed out",
		Button: page.Link{Text: "Sign in again", URL: v.signInURL(pathSignIn, nil)}}
	switch {
	case own != nil: // of another sign-in, or whoever sent the user here could not prove a sign-out
		m.Title, m.Text = "You are still signed in here", []string{"On " + v.host + " you have another session."}
		m.Button, m.Links = page.Link{Text: "Sign out", URL: PathSignOut}, v.portalLink()
	case valid:
		sayEnded(&m, note.Ended)
	case last.returned(v.r):
		sayEnded(&m, last.Ended)
		m.Text = append(m.Text, "You are signed out of "+last.Provider+", too.")
		last.State, last.Gone = "", true
		v.setAccount(b, last)
	default:
		m.Text = []string{"There is no session on this host."}
	}
	switch {
	case own != nil, last.Provider == "", last.Gone:
	case last.Left:
		m.Text = append(m.Text, stillAt(last.Provider))
	case valid && last.Session == note.Session:
		last.Ended = note.Ended
		v.leave(b, last, m)
		return
	default: // nothing proves that this browser's user wants to leave the provider: they have to say so here
		m.Text = append(m.Text, "You may still be signed in at "+last.Provider+".")
		m.Links = append(m.Links, page.Link{Text: "Sign out of " + last.Provider, URL: PathSignOut})
	}
	m.Write(v.w, http.StatusOK, "signed_out")
}

// endOthers ends the user's other sessions in this browser. Each sign-in begins one, and hosts that the user
// has not opened since have the one before.
func (v *visit) endOthers(a account, note *signOutNote) {
	for _, id := range a.sessions() {
		if id != note.Session && note.Ended { // without a leader, each would take its time to fail
			note.Ended = v.end(&session.Session{ID: id, Identity: identity.Identity{Subject: a.Subject}})
		}
	}
}

func sayEnded(m *page.Message, everywhere bool) {
	if everywhere {
		m.Text = []string{"Your session has ended on every application, in every region."}
		return
	}
	m.Alert = "The other regions could not be told yet. Your session here is gone from this browser, but a " +
		"copy of it would work until it expires."
}

// sameOrigin reports whether a form came from this very host: the browser must say so (Fetch Metadata, or
// Origin), and must not say otherwise. SameSite alone would let sibling hosts in.
func (v *visit) sameOrigin() bool {
	sites, origins := v.r.Header["Sec-Fetch-Site"], v.r.Header["Origin"]
	if len(sites) > 1 || len(origins) > 1 || len(sites)+len(origins) == 0 {
		return false
	}
	if len(sites) == 1 && sites[0] != "same-origin" {
		return false
	}
	return len(origins) == 0 || strings.EqualFold(origins[0], "https://"+v.host+v.port)
}
