package login

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/base64"
	"errors"
	"net/http"
	"net/url"
	"strconv"
	"time"

	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/offline"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/signin/signins"
)

// The CLI reuses the sign-in of the user's browser (docs/decisions/0036). The user confirms this on the
// sign-in host, which redirects the browser to the CLI with a code, or displays the code if the browser is on
// another computer. The CLI exchanges the code for the sign-in's key. From that key it derives a secret for
// each host, which it uses to get tokens for that host.

const (
	codeLife      = time.Minute
	shownCodeLife = 3 * time.Minute // longer, because the user has to copy the code
	askLeaderEach = 100 * time.Millisecond
)

// ParamProof is both a query parameter and a form field. In the URL, it indicates that the CLI accepts a
// posted form. In the form, it holds a value that the CLI must send along with its code.
const ParamProof = "proof"

// CommandLineKey is the credential that the CLI receives in exchange for its code: the session ID, and the
// key from which signins.RenewalSecret derives each host's secret.
type CommandLineKey struct {
	Session string `json:"session"`
	Key     string `json:"key"`
}

// HostToken is a session token for one host.
type HostToken struct {
	Token   string    `json:"token"`
	Expires time.Time `json:"expires"`
}

// HostAnswer tells the CLI whether a host belongs to this mesh, and so may be sent the user's login.
type HostAnswer struct {
	Served bool `json:"served"`
}

// program describes the CLI process that wants to sign in. It listens on a port on the user's computer. If
// port and state are empty, it waits for the user to paste the code instead.
type program struct {
	port, state, challenge string
	// readsForm is true if the CLI accepts the form that the browser posts along with the code. Only such a CLI
	// can use a managed device: the URL with the code is then not enough, so an attacker gains nothing by
	// tricking the user into copying it.
	readsForm bool
	// takesStatement is true if the CLI can store a signed statement of its sign-in, which lets it get tokens
	// without a leader.
	takesStatement bool
}

func programOf(query url.Values) (program, error) {
	p := program{query.Get("port"), query.Get("state"), query.Get("challenge"), query.Has(ParamProof),
		query.Has(offline.ParamStatement)}
	port, err := strconv.ParseUint(p.port, 10, 16)
	listens := err == nil && port >= 1024 && p.port == strconv.FormatUint(port, 10) && isRandText(p.state)
	challenge, err := base64.RawURLEncoding.Strict().DecodeString(p.challenge)
	if err != nil || len(challenge) != 32 || !listens && (p.port+p.state != "" || p.readsForm) {
		return program{}, fault.New(fault.Invalid, "command line: port, state or challenge is not valid")
	}
	return p, nil
}

func (p program) query() url.Values {
	query := url.Values{"challenge": {p.challenge}}
	if p.port != "" {
		query.Set("port", p.port)
		query.Set("state", p.state)
	}
	if p.readsForm {
		query.Set(ParamProof, "form")
	}
	if p.takesStatement {
		query.Set(offline.ParamStatement, "1")
	}
	return query
}

func (p program) address() string { return "http://127.0.0.1:" + p.port }

// code is the authorization code that the CLI exchanges for the key. It is encrypted because others may see
// it, and can be decrypted only with the CLI's challenge (PKCE, S256).
type code struct {
	Expires      int64 `json:"e"`
	LoginExpires int64 `json:"l,omitempty"`
	CommandLineKey
}

func codeContext(host, challenge, proof string) string {
	if proof == "" {
		return host + " " + challenge
	}
	return host + " " + challenge + " " + proof
}

// confirmation is the template data for commandLinePage.
type confirmation struct {
	User string
	// Expires is empty if the sign-in is overdue for a recheck, and remains valid only because of an outage.
	Expires       string
	Device, Proof string // empty without a device
}

// commandLinePage asks the user to confirm a CLI login. Its form has no action, so it posts to the page's own
// URL.
var commandLinePage = lazy.Parse(page.Parse, `{{define "title"}}Sign in to the CLI{{end}}
{{define "body"}}<h1>Sign in to the CLI?</h1>
<p>You are signed in as <strong>{{.User}}</strong>{{with .Device}}, on the managed device <strong>{{.}}</strong>{{end}}.</p>
<p>The CLI can access your applications on your behalf until you sign out or the login expires{{with .Expires}} {{.}}{{end}}.</p>
<p>Continue only if you have just run <code>iapmesh</code>, or a program that uses it, such as ssh or git. If someone sent you to this page, close it: they want to access your applications as you.</p>
<form method="post">{{with .Proof}}<input type="hidden" name="`+ParamProof+`" value="{{.}}">{{end}}<button>Sign in to the CLI</button></form>{{end}}`) // never written

var codePage = lazy.Parse(page.Parse, `{{define "title"}}Sign in to the CLI{{end}}
{{define "body"}}<h1>Paste this code into your terminal</h1>
<pre><code id="copy">{{.}}</code></pre>
<p class="note urgent">Paste this only into a terminal where you have just run <code>iapmesh login</code>. Do not share it with anyone: they could access your applications as you.</p>
<p class="soft">The code expires in 3 minutes.</p>
`+page.CopyButton+`{{end}}`) // read-only

// commandLine serves the page on which the user confirms a CLI login, and handles its form.
func (v *visit) commandLine() error {
	p, err := programOf(v.HTTP.URL.Query())
	if err != nil {
		return web.Failure{Kind: fault.Invalid, Title: "This link is not valid", Text: "Run iapmesh login again.",
			Err: err}
	}

	confirmed := v.HTTP.Method == http.MethodPost
	if confirmed && !v.SameOrigin() {
		return web.Failure{Kind: fault.Denied, Code: "cross_site", Title: "This form came from another site",
			Text: "Run iapmesh login again, and use the form on the page that it opens."}
	}

	thisPage := web.Target{Host: v.Settings.SignInHost, URI: PathCommandLine + "?" + p.query().Encode()}
	renewed := web.Target{Host: thisPage.Host, URI: thisPage.URI + "&" + paramRenewed + "=1"}
	w, err := v.readOptions()
	switch {
	case err != nil:
		return err
	case !w.stepUp.IsZero() && !confirmed:
		v.Redirect("sign_in", v.StepUpURL(renewed, w.stepUp))
		return nil
	case v.Host != thisPage.Host:
		v.Redirect("sign_in", thisPage.URL(v.Port))
		return nil
	}

	s, err := v.OwnSession(thisPage)
	if err != nil {
		return err
	}

	id, key := session.ReadRenewal(v.HTTP)
	needsSignIn := s == nil || !v.suffices(s, request{Target: thisPage})
	switch {
	// Show a link instead of redirecting, because browsers block a form submission that is redirected to an
	// identity provider.
	case confirmed && (needsSignIn || id != s.ID || v.predatesRevocation(s)):
		return web.Failure{Kind: fault.Unauthenticated, Title: "Your session has ended",
			Text: "The CLI was not signed in.", Links: []page.Link{{Text: "Sign in again",
				URL: thisPage.URL(v.Port)}}}
	case needsSignIn:
		return v.begin(renewed, nil, signInOptions{})
	case id != s.ID: // the browser lacks the sign-in's key, so a new sign-in is needed
		return v.begin(renewed, nil, signInOptions{other: true})
	case confirmed && v.tooOldForCLI(s, true):
		return web.Failure{Kind: fault.Invalid, Title: "This page was open for too long",
			Text: "The CLI was not signed in.", Links: []page.Link{{Text: "Try again", URL: thisPage.URL(v.Port)}}}
	case confirmed:
		return v.admitCommandLine(p, s, key)
	case !v.HTTP.URL.Query().Has(paramRenewed) && v.tooOldForCLI(s, false):
		return v.begin(renewed, nil, signInOptions{stepUp: v.lastStepUp()})
	default:
		shown := confirmation{User: cmp.Or(s.Identity.Email, s.Identity.Subject)}
		if at := loginExpiry(v.View, s); at.After(v.cfg.Now()) {
			shown.Expires = page.OnTime(at, at.UTC().Format("on 2 January, 15:04 MST"))
		}
		if d := s.Identity.Device; d != nil {
			shown.Device, shown.Proof = d.Name(), rand.Text()
		}
		allowed := []string{"'self'"}
		if p.port != "" {
			allowed = append(allowed, p.address())
		}
		commandLinePage().Write(v.Writer, http.StatusOK, "command_line", shown, allowed...)
	}
	return nil
}

// admitCommandLine redirects the browser to the CLI with a code, or displays the code. The code is
// accompanied by the host where the CLI must redeem it, so an attacker who sent the browser here cannot
// substitute another host.
func (v *visit) admitCommandLine(p program, s *session.Session, key string) error {
	b, err := v.boxes(v.View)
	if err != nil {
		return err
	}

	proof := v.Form(ParamProof)
	// A missing proof means that the page was rendered for an earlier session, which had no device.
	if s.Identity.Device != nil && !isRandText(proof) {
		return cannotFinish(fault.New(fault.Invalid, "command line: the form has no proof"),
			page.Link{Text: "Try again", URL: PathCommandLine + "?" + p.query().Encode()})
	}

	statement, err := v.confirmSignIn(b, p, s, key)
	if err != nil {
		return web.Failure{Kind: fault.Unavailable, Title: "The CLI cannot be signed in right now",
			Text:  "Try again in a few seconds. If that does not help, sign out, and run iapmesh login again.",
			Links: []page.Link{{Text: "Try again", URL: PathCommandLine + "?" + p.query().Encode()}}, Err: err}
	}

	life := codeLife
	if p.port == "" {
		life = shownCodeLife
	}
	sealed, err := b.sealJSON(sealedCode, codeContext(v.Host, p.challenge, proof),
		code{v.cfg.Now().Add(life).Unix(), loginExpiry(v.View, s).Unix(), CommandLineKey{s.ID, key}})
	if err == nil {
		err = v.recordSignIn(s, web.Target{Host: v.Host}, s.Identity.Provider(), "command line")
	}
	if err != nil {
		return err
	}

	if statement != "" {
		sealed += "." + statement
	}
	if p.port == "" {
		codePage().Write(v.Writer, http.StatusOK, "command_line", sealed+"@"+v.Host+v.Port)
		return nil
	}

	query := url.Values{"code": {sealed}, "state": {p.state}, "host": {v.Host + v.Port}}
	status := http.StatusSeeOther
	if proof != "" {
		status = http.StatusTemporaryRedirect // the browser reposts the form to the CLI
	}
	v.RedirectWith(status, "command_line", p.address()+"/?"+query.Encode())
	return nil
}

// confirmSignIn returns an error unless the CLI will be able to get tokens. If the leader does not know the
// sign-in, the CLI needs a statement, which confirmSignIn returns encrypted. Otherwise the code stays short,
// and the CLI fetches its statement afterwards.
func (v *visit) confirmSignIn(
	b *boxes, p program, s *session.Session, key string,
) (statement string, err error) {
	if p.takesStatement {
		statement, err = v.sealStatement(b, codeContext(v.Host, p.challenge, v.Form(ParamProof)), s, key)
		if err != nil {
			return "", err
		}
	}
	if statement == "" || p.port == "" && len(statement) > maxShownStatement {
		return "", v.awaitLeader(v.Request, s, key)
	}

	own := renewalID{host: v.Host, id: s.ID, secret: signins.RenewalSecret(key, v.Host)}
	_, err = v.askLeaderToRenew(v.HTTP.Context(), v.View, own, evidence{session: s, proven: true})
	switch {
	case err == nil:
		return "", nil
	case fault.Is(err, fault.Unavailable):
		return statement, nil
	}
	return "", v.awaitLeader(v.Request, s, key)
}

// awaitLeader waits until the leader knows the sign-in, which a CLI without a statement depends on. Right
// after a user signs in, the leader may not have received the sign-in yet, and responds as if it had ended.
func (l *Login) awaitLeader(r *web.Request, s *session.Session, key string) error {
	ctx, cancel := context.WithTimeout(r.HTTP.Context(), renewFor)
	defer cancel()
	for {
		_, err := l.cfg.Leader.RenewSession(ctx, s.ID, r.Host, signins.RenewalSecret(key, r.Host))
		if !fault.Is(err, fault.Unauthenticated) || l.cfg.Now().Sub(s.SignedInAt) > renewFor {
			return err
		}
		if wait.Sleep(ctx, askLeaderEach) != nil {
			return err
		}
	}
}

// redeemCode exchanges a code for the sign-in's key. Each node accepts a code only once. Another node would
// accept it again until it expires, but only from the same CLI, because no one else has the PKCE verifier.
func (v *visit) redeemCode() error {
	var c code
	challenge := oauth2.S256ChallengeFromVerifier(v.Form("verifier"))
	b, err := v.boxes(v.View)
	if err == nil {
		err = b.openJSON(sealedCode, codeContext(v.Host, challenge, v.Form(ParamProof)), v.Form("code"), &c)
	}

	var extras offline.Extras
	if err == nil {
		extras, err = v.openStatement(b, codeContext(v.Host, challenge, v.Form(ParamProof)))
	}

	if err == nil && v.cfg.Now().Unix() > c.Expires {
		err = fault.New(fault.Unauthenticated, "code: it has expired")
	}
	if err == nil {
		err = v.seen.Add(challenge, v.cfg.Now(), shownCodeLife)
	}
	if err != nil {
		return v.failProgram(err, "This code is not valid",
			"It has expired, or was requested by a different CLI login.")
	}

	var expires time.Time
	if c.LoginExpires > v.cfg.Now().Unix() {
		expires = time.Unix(c.LoginExpires, 0).UTC()
	}
	v.WriteJSON(http.StatusOK, "application/json", struct {
		CommandLineKey
		offline.Extras
		Expires time.Time `json:"expires,omitzero"`
	}{c.CommandLineKey, extras, expires})
	return nil
}

// answerForHost serves PathHost. It needs no session, because any request to a host shows whether the mesh
// serves that host.
func (v *visit) answerForHost() {
	host, _, ok := web.SplitHost(v.HTTP.URL.Query().Get("name"))
	routed := ok && v.View.Config.HasRoute(host, func(*resource.Route) bool { return true })
	v.WriteJSON(http.StatusOK, "application/json", HostAnswer{Served: routed || host == v.Settings.SignInHost})
}

// hostToken serves /.iapmesh/token, which issues the CLI a new token for this host. It ignores cookies,
// because otherwise the application's scripts could get a token.
func (v *visit) hostToken() error {
	if v.Host != v.Settings.SignInHost { // the CLI needs a sign-in host token to sign out
		own := v.View.Keyring.Nodes[v.cfg.Node]
		if v.Settings.ForSignIn(v.Host) || own == nil || !v.View.Config.HasRoute(v.Host,
			func(r *resource.Route) bool { return len(r.IdentityProviders) > 0 && v.View.Selects(own, r) }) {
			return web.Failure{Kind: fault.NotFound, Title: "No application with sign-in is served here"}
		}
	}

	id, secret := v.Form("session"), v.Form("secret")
	if id == "" || secret == "" || len(id)+len(secret) > session.MaxRenewal {
		return fault.New(fault.Invalid, "token: a session and its secret for this host are required")
	}

	key := renewalID{host: v.Host, id: id, secret: secret}
	attribute := func(err error) error {
		return session.Attribute(err, v.View, v.Form(offline.ParamStatement), v.cfg.Now())
	}

	n, err := v.beginRenewal(v.HTTP, v.View, key, v.statementEvidence(key))
	if fault.Is(err, fault.Exhausted) {
		return web.Failure{Kind: fault.Exhausted, Title: "Too many renewals from this address have failed",
			Text: "Try again in a few seconds.", RetryAfter: 5 * time.Second, Err: attribute(err)}
	}

	var token string
	var s *session.Session
	if err == nil {
		token, s, err = n.Wait(v.HTTP.Context())
	}
	unavailable := fault.Is(err, fault.Unavailable) && !errors.Is(err, session.ErrClosed)
	if unavailable && v.HTTP.PostForm.Has(offline.ParamStatement) {
		f := v.FailureOf(attribute(err))
		f.Text += " If the mesh has no leader, run `iapmesh login`: a new login works without one."
		return f
	}
	if err != nil {
		return v.failProgram(attribute(err), "Your sign-in has ended",
			"It has expired or was revoked, or it is for another mesh.")
	}

	v.WriteJSON(http.StatusOK, "application/json", struct {
		HostToken
		offline.Extras
	}{HostToken{token, s.Expires}, v.nextStatement(s, n.proofKey)})
	return nil
}

// failProgram returns the failure for err, with a specific message if the CLI's credential was refused.
func (v *visit) failProgram(err error, title, text string) error {
	f := v.FailureOf(err)
	if f.Kind == fault.Unauthenticated {
		f.Title, f.Text = title, text
	}
	return f
}
