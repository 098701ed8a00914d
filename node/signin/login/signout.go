package login

import (
	"cmp"
	"context"
	"crypto/subtle"
	"errors"
	"net/http"
	"net/url"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/outbox"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/signin/signins"
)

const endFor = 5 * time.Second

const notSignedOut = "You have not been signed out yet. To end your sessions, sign out below."

// signOutNote is sent from the host where a user signed out to the sign-in host, so that its cookie is
// cleared too. It is encrypted, so that a forged link cannot sign a user out.
type signOutNote struct {
	Session string `json:"s"`
	At      int64  `json:"t"`
	Admin   bool   `json:"a,omitempty"` // the user has a console role
	// Subject and Email supply the email address for the audit records of the user's other sessions.
	Subject string `json:"u,omitempty"`
	Email   string `json:"m,omitempty"`
	signOutStatus
	// Renewal replaces Session if the browser had only a renewal cookie, which the host could not verify.
	Renewal *renewalClaim `json:"r,omitempty"`
	// renewalQueued is true if the outbox has a sign-out for Renewal. It is not sent to the sign-in host.
	renewalQueued bool
}

// renewalClaim is an unverified renewal cookie.
type renewalClaim struct {
	Session string `json:"s"`
	Host    string `json:"h"`
	Secret  string `json:"k"`
}

// signOutStatus is the form in which an outbox.Result is stored in sign-out notes and cookies.
type signOutStatus struct {
	Ended  bool `json:"e,omitempty"` // the sign-out took effect in every region
	Queued bool `json:"q,omitempty"` // the sign-out is waiting in an outbox
}

func statusOf(r outbox.Result) signOutStatus {
	return signOutStatus{Ended: r == outbox.Delivered, Queued: r == outbox.Queued}
}

var signOutPage = lazy.Parse(page.Parse, `{{define "title"}}Sign out{{end}}
{{define "body"}}<h1>Sign out?</h1>
{{if .Name}}<p>You are signed in as <strong>{{.Name}}</strong>.</p>{{end}}<p>This ends your session in every region, and at your identity provider if it supports sign-out. Applications may keep their own sessions.</p>
<form method="post" action="`+PathSignOut+`"><button>Sign out</button></form>{{end}}`) // read-only

// confirmSignOut shows the sign-out form, because merely following a link must not sign a user out.
func (v *visit) confirmSignOut() {
	// Without a cookie, this host cannot tell which sessions to end. The sign-in host can.
	renewal, _ := session.ReadRenewal(v.HTTP)
	if v.Host != v.Settings.SignInHost && renewal == "" && session.ReadCookie(v.HTTP) == "" {
		v.Redirect("sign_out", v.SignInURL(PathSignOut, nil))
		return
	}

	name := ""
	if s, err := v.Identify(session.ReadCookie(v.HTTP)); err == nil {
		name = cmp.Or(s.Identity.Email, s.Identity.Subject)
	}
	// Allow the sign-in host as a form target too, because submitting the form redirects there.
	signOutPage().Write(v.Writer, http.StatusOK, "sign_out", struct{ Name string }{name}, "'self'",
		"https://"+v.Settings.SignInHost+v.Port)
}

// signOut ends all sessions of the browser in every region, and clears the cookies here and on the sign-in
// host. The cookies of other hosts stay, but no longer work.
func (v *visit) signOut() error {
	if !v.SameOrigin() {
		return web.Failure{Kind: fault.Denied, Code: "cross_site", Title: "This form came from another site",
			Text: "Use the form on this page to sign out.", Links: []page.Link{{Text: "Sign out", URL: PathSignOut}}}
	}

	b, boxErr := v.boxes(v.View)
	left, found := v.endOwnSession(b)
	session.ClearCookie(v.Writer, v.HTTP)
	v.clearCookie(stateCookie)
	v.evictPages()
	if !found {
		v.Redirect("signed_out", v.SignInURL(pathComplete, nil))
		return nil
	}

	left.At = v.cfg.Now().Unix()
	query := url.Values{}
	if left.Queued || left.renewalQueued {
		query.Set("queued", "true") // for the CLI, which cannot read the note
	}
	for _, link := range v.consoleNotice(left.Admin) {
		query.Add("console", link.URL) // likewise for the CLI
	}
	if boxErr == nil {
		if note, err := b.sealJSON(sealedSignOut, "", left); err == nil {
			query.Set("note", note)
		}
	}

	code := "signed_out"
	if !left.Ended {
		code = SignedOutHere
	}
	v.Redirect(code, v.SignInURL(pathComplete, query))
	return nil
}

// endOwnSession ends the session that the request's cookies authenticate, and reports whether the cookies
// identify a session.
func (v *visit) endOwnSession(b *boxes) (note signOutNote, found bool) {
	token := session.ReadCookie(v.HTTP)
	s, tokenErr := v.Identify(token)
	var renewErr error
	if tokenErr != nil { // the token has expired, but open connections may outlive it
		s, renewErr = v.renewable()
	}
	if s == nil && v.Host == v.Settings.SignInHost { // another host may still have a session
		s = v.account(b).signIn()
	}

	if s != nil {
		sessions := []*session.Session{s}
		if newest := s.Open.Successor; newest != "" {
			sessions = append(sessions, &session.Session{ID: newest, Identity: s.Identity})
		}
		return signOutNote{Session: cmp.Or(s.Open.Successor, s.ID), signOutStatus: v.end(endFor, sessions...),
			Admin: isAdministrator(v.View, s.Identity), Subject: s.Identity.Subject, Email: s.Identity.Email}, true
	}

	// This host's session may already have ended while the browser still has sessions on other hosts. The
	// sign-in host ends those sessions.
	pending := errors.Is(errors.Join(tokenErr, renewErr), outbox.ErrSignedOut)
	if errors.Is(tokenErr, session.ErrRevoked) {
		if s, err := session.Signed(v.View, token, v.cfg.Now()); err == nil && s.On(v.Host) == nil {
			return signOutNote{Session: s.ID, signOutStatus: signOutStatus{Ended: !pending, Queued: pending},
				Admin: isAdministrator(v.View, s.Identity), Subject: s.Identity.Subject, Email: s.Identity.Email}, true
		}
	}
	if !pending && (renewErr == nil || fault.Is(renewErr, fault.Unauthenticated)) {
		return signOutNote{}, false
	}

	id, secret := session.ReadRenewal(v.HTTP)
	note = signOutNote{Renewal: &renewalClaim{Session: id, Host: v.Host, Secret: secret}, renewalQueued: pending}
	if fault.Is(renewErr, fault.Unavailable) {
		result := v.cfg.Outbox.SignOutUnverified(v.HTTP.Context(), id, v.Host, secret)
		note.renewalQueued = pending || result == outbox.Queued
	}
	return note, true
}

// renewable returns the session that the request's renewal cookie authenticates. It returns nil, nil if there
// is no such cookie.
func (v *visit) renewable() (*session.Session, error) {
	id, secret := session.ReadRenewal(v.HTTP)
	if id == "" {
		return nil, nil
	}
	n, err := v.renewBy(v.HTTP, v.View, v.Host, id, secret, nil)
	if err != nil {
		return nil, err
	}
	_, s, err := n.Wait(v.HTTP.Context())
	return s, err
}

// SignedOutHere is the value of page.ResponseHeader for a sign-out that could not be delivered to the other
// regions.
const SignedOutHere = "signed_out_here"

// end signs sessions out and audits each sign-out. It waits up to timeout for the leader, and leaves
// undelivered sign-outs in the outbox.
func (v *visit) end(timeout time.Duration, sessions ...*session.Session) signOutStatus {
	ctx, cancel := context.WithTimeout(v.HTTP.Context(), timeout)
	defer cancel()

	worst := outbox.Delivered
	for _, s := range sessions {
		result := v.cfg.Outbox.SignOut(ctx, s.ID, s.Identity.Subject, session.ReadCookie(v.HTTP))
		if err := v.recordSignOut(s, result); err != nil {
			v.cfg.Logger.ErrorContext(v.HTTP.Context(), "cannot record a sign-out", "error", err)
		}
		worst = min(worst, result)
	}
	return statusOf(worst)
}

// signedOut serves /.iapmesh/sign_out/complete on the sign-in host. Anyone can send a browser here, so it
// ends nothing unless the request has a signOutNote for this browser or the provider's confirmation of a
// sign-out.
func (v *visit) signedOut() {
	var note signOutNote
	b, err := v.boxes(v.View)
	if err == nil {
		err = b.openJSON(sealedSignOut, "", v.HTTP.URL.Query().Get("note"), &note)
	}
	valid := err == nil && v.cfg.Now().Unix()-note.At <= int64(attemptLife/time.Second)

	own, err := v.Identify(session.ReadCookie(v.HTTP))
	last := v.account(b)
	if valid && v.holdsKeyOf(note.Renewal) {
		note.Session = note.Renewal.Session
	}
	if valid && last.owns(note.Session) {
		if own != nil && last.owns(own.ID) {
			own = nil
		}
		note.signOutStatus = v.endOthers(last, note)
		last.Session, last.Earlier, last.Others = note.Session, nil, nil
	}

	if err != nil || own == nil || valid && own.ID == note.Session {
		session.ClearCookie(v.Writer, v.HTTP)
		v.evictPages()
		own = nil
	}

	m := page.Message{Title: "You are signed out",
		Button: page.Link{Text: "Sign in again", URL: v.SignInURL(web.PathSignIn, nil)}}
	switch {
	case own != nil: // the session belongs to another sign-in, or there is no proof of a sign-out
		m.Title, m.Text = "You are still signed in here", []string{"You have another session on " + v.Host + "."}
		if !valid {
			m.Alert, m.Text = notSignedOut, nil
		}
		m.Button, m.Links = page.Link{Text: "Sign out", URL: PathSignOut}, v.PortalLink()
	case valid:
		sayEnded(&m, note.signOutStatus)
	case last.returned(v.HTTP):
		sayEnded(&m, signOutStatus{Ended: last.Ended, Queued: last.Queued})
		m.Text = append(m.Text, "You are signed out of "+last.Provider+", too.")
		last.State, last.Gone = "", true
		v.setAccount(b, last)
	default:
		m.Text = []string{"There is no session on this host."}
		if last.Session != "" && !v.isSignedOut(last) {
			m.Title, m.Alert = "You may still be signed in", notSignedOut
			m.Text = append(m.Text, "Other applications may still be open in this browser.")
			m.Links = []page.Link{{Text: "Sign out of all applications", URL: PathSignOut}}
		}
	}

	last.Admin = last.Admin || valid && note.Admin
	v.consoleNotice(last.Admin).addTo(&m)
	if last.Session == "" && !valid && len(v.Settings.Console.Hosts) > 0 {
		// This browser may have used only the console, but unauthenticated visitors must not learn the console's
		// URL.
		m.Text = append(m.Text, "If you use the admin console, sign out there separately.")
	}

	switch {
	case own != nil, last.Provider == "", last.Gone:
	case last.Left:
		m.Text = append(m.Text, stillAt(last.Provider))
	case valid && last.Session == note.Session:
		last.Ended, last.Queued = note.Ended, note.Queued
		v.signOutOfProvider(b, last, m)
		return
	default: // without proof that the user wants to sign out of the provider, ask them
		m.Text = append(m.Text, "You may still be signed in at "+last.Provider+".")
		m.Links = append(m.Links, page.Link{Text: "Sign out of " + last.Provider, URL: PathSignOut})
	}
	m.Write(v.Writer, http.StatusOK, "signed_out")
}

// holdsKeyOf reports whether another host's renewal cookie derives from the key that this browser has on the
// sign-in host. The claim may be nil.
func (v *visit) holdsKeyOf(claim *renewalClaim) bool {
	id, key := session.ReadRenewal(v.HTTP)
	return claim != nil && id != "" && id == claim.Session &&
		subtle.ConstantTimeCompare([]byte(signins.RenewalSecret(key, claim.Host)), []byte(claim.Secret)) == 1
}

// endOthers ends the sessions that the sign-in host remembers, after a sign-out at another host.
func (v *visit) endOthers(a account, note signOutNote) signOutStatus {
	if note.Ended {
		return v.end(endFor, note.withEmail(a.sessionsExcept(note.Session))...)
	}

	// Do not wait for the leader, because the user has already waited once. If another proxy has queued the
	// sign-out for the note's session, queue it here too, so that both proxies refuse the session.
	except := ""
	if note.Queued && v.checkOutbox(&session.Session{ID: note.Session}) != nil {
		except = note.Session
	}
	status := v.end(0, note.withEmail(a.sessionsExcept(except))...)
	return signOutStatus{Queued: status.Queued || status.Ended}
}

// withEmail adds the user's email address to the user's own sessions. The account cookie lacks it.
func (n signOutNote) withEmail(sessions []*session.Session) []*session.Session {
	for _, s := range sessions {
		if s.Identity.Subject == n.Subject {
			s.Identity.Email = n.Email
		}
	}
	return sessions
}

func sayEnded(m *page.Message, status signOutStatus) {
	switch {
	case status.Ended:
		m.Text = []string{"Your session has ended in every region.", "Applications may keep their own sessions " +
			"in this browser. If you share it, clear its cookies, or the next person may get your account there."}
	case status.Queued:
		m.Alert = "Your session has ended on this server. Other servers and regions could not be notified yet, " +
			"and will be notified as soon as possible. Until then, their applications may still be accessible from " +
			"this browser."
	default:
		m.Title = "You may still be signed in"
		m.Alert = "Your sign-out could not be confirmed, so other applications may still be accessible from " +
			"this browser. To be safe, clear this browser's cookies."
	}
}
