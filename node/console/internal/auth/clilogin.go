package auth

import (
	"cmp"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/session"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/adminsession"
	"github.com/iapmesh/iapmesh/node/signin/login"
)

// This file implements the browser side of "iapmesh admin login" (docs/decisions/0119):
//
//  1. The CLI generates a key, and opens adminsession.PathLogin with the key's ID.
//  2. The user signs in at the provider, even if they have a console session.
//  3. The console stores a pending login for that key in a separate cookie.
//  4. The user confirms, and the browser delivers a code to the CLI.
//
// Confirming stores nothing. Otherwise, an attacker could get a profile by sending a link with their own key.

const (
	pendingCookie = "__Host-iapmesh_console_cli"
	pendingLife   = 5 * time.Minute
	codeLife      = time.Minute
	shownCodeLife = 3 * time.Minute // longer, because the user has to copy the code
)

// pendingLogin is a CLI session whose key is not registered yet. The console first signs it to create a
// cookie, and signs it again to create the login code once the user confirms. The session's ID is the ID of
// the CLI's key.
type pendingLogin struct {
	Session session.Session `json:"s"`
	Expires int64           `json:"exp"`
	// Proof is the SHA-256 of a value that the browser posts to the CLI along with the code. It makes the code
	// useless to an attacker who tricks the user into copying it from the address bar.
	Proof []byte `json:"p,omitempty"`
}

// cliRequest identifies the CLI that wants to sign in. Without a port, it waits for the user to paste a code.
type cliRequest struct{ key, port, state string }

var (
	keyPattern   = lazy.MustCompile(`^u-[a-z2-7]{16}$`)
	statePattern = lazy.MustCompile(`^[A-Za-z0-9]{16,64}$`)
)

// parseCLIRequest parses a console URL and reports whether it is a valid CLI login. The URL can choose the
// redirect's port but not its host, so a code never leaves the user's computer.
func parseCLIRequest(address string) (_ cliRequest, ok bool) {
	u, err := url.ParseRequestURI(address)
	if err != nil || u.Path != adminsession.PathLogin {
		return cliRequest{}, false
	}

	query := u.Query()
	r := cliRequest{key: query.Get(adminsession.ParamKey), port: query.Get(adminsession.ParamPort),
		state: query.Get(adminsession.ParamState)}
	port, err := strconv.ParseUint(r.port, 10, 16)
	listens := err == nil && port >= 1024 && r.port == strconv.FormatUint(port, 10) &&
		statePattern.MatchString(r.state)
	return r, keyPattern.MatchString(r.key) && (listens || r.port+r.state == "")
}

func (r cliRequest) address() string {
	query := url.Values{adminsession.ParamKey: {r.key}}
	if r.port != "" {
		query.Set(adminsession.ParamPort, r.port)
		query.Set(adminsession.ParamState, r.state)
	}
	return adminsession.PathLogin + "?" + query.Encode()
}

func (r cliRequest) loopback() string { return "http://127.0.0.1:" + r.port }

// offerToCancelCLI adds a link to the page of a refused sign-in that cancels the waiting CLI. The CLI does
// not stop by itself, because the user can still try again or choose another account.
func offerToCancelCLI(m *page.Message, returnTo string) {
	request, ok := parseCLIRequest(returnTo)
	if !ok || request.port == "" {
		return
	}

	query := url.Values{"error": {"access_denied"}, adminsession.ParamState: {request.state}}
	m.Text = append(m.Text, "The CLI is waiting for you to try again or cancel.")
	m.Links = append(m.Links,
		page.Link{Text: "Cancel the CLI sign-in", URL: request.loopback() + "/?" + query.Encode()})
}

var (
	confirmPage = lazy.Parse(page.Parse, web.MustRead(files, "cliconfirm"))
	codePage    = lazy.Parse(page.Parse,
		web.MustRead(files, "clicode")+`{{define "copy-button"}}`+page.CopyButton+`{{end}}`)
)

// cliLogin serves adminsession.PathLogin.
func (h *Handler) cliLogin(r *web.Request) {
	request, valid := parseCLIRequest(r.URL.RequestURI())
	refuse := func(status int, title, text string) {
		page.Message{Title: title, Text: []string{text}}.Write(r.Writer, status, "sign_in_failed")
	}

	switch console := r.View.Config.Settings.Console; {
	case !console.CommandLine:
		refuse(http.StatusForbidden, "You cannot sign in to the CLI",
			ui.Sentence(adminsession.ErrCommandLineOff.Error()))
		return
	case !valid:
		refuse(http.StatusBadRequest, "This link is not valid", "Run iapmesh admin login again.")
		return
	case len(console.Devices) > 0 && request.port == "":
		refuse(http.StatusForbidden, "This CLI cannot use your device", "Administrators must use a managed "+
			"device. Run iapmesh admin login on that device, without --no-browser.")
		return
	}

	switch s := pendingSession(r, request); {
	case s != nil && r.Method == http.MethodPost:
		h.sendCode(r, request, s)
	case s != nil:
		askToConfirm(r, request, s)
	case r.Method == http.MethodPost: // browsers block a form that redirects to the provider
		page.Message{Title: "Your sign-in has expired", Text: []string{"The CLI was not signed in."},
			Button: page.Link{Text: "Sign in again", URL: request.address()}}.
			Write(r.Writer, http.StatusForbidden, "session_ended")
	default:
		h.beginSignIn(r, request.address(), "", false)
	}
}

// setPendingLogin sets the cookie that records who has signed in for a CLI.
func (h *Handler) setPendingLogin(r *web.Request, s *session.Session) error {
	// Reserve space with a blank proof, so that the login code fits whenever this cookie does.
	cookie, err := session.Sign(r.NodeID, h.cfg.NodeKey, session.TypePending,
		pendingLogin{Session: *s, Expires: r.Now().Add(pendingLife).Unix(), Proof: make([]byte, sha256.Size)})
	if fault.Is(err, fault.Invalid) {
		return &requirementError{title: "You are in too many groups",
			advice: fmt.Sprintf("%d of your groups have a role or edit a zone, which is more than a session can "+
				"hold. An owner can name fewer groups as editors, such as one group for several zones.", len(s.Groups)),
			err: fault.New(fault.Denied, "%d of the user's groups have a role or edit a zone: %w", len(s.Groups), err)}
	}
	if err != nil {
		return err
	}

	setCookie(r, pendingCookie, cookie, pendingLife, http.SameSiteLaxMode)
	return nil
}

// pendingSession returns the session in the pending login cookie. It returns nil unless this browser has just
// signed in for the CLI's key.
func pendingSession(r *web.Request, request cliRequest) *session.Session {
	var p pendingLogin
	if session.Open(r.View, session.TypePending, cookie(r, pendingCookie), &p) != nil ||
		r.Now().Unix() >= p.Expires ||
		p.Session.ID != request.key || p.Session.Check(r.View, r.Now()) != nil {
		return nil
	}
	return &p.Session
}

// zonesText names the zones that a user may edit, as in "the zone shop". It returns "" if there are none.
func zonesText(r *web.Request, who identity.Identity) string {
	zones := adminsession.ZonesIn(r.View.Config, &who)
	if len(zones) == 0 {
		return ""
	}
	return "the " + phrase.Noun(len(zones), "zone") + " " + strings.Join(zones, ", ")
}

func askToConfirm(r *web.Request, request cliRequest, s *session.Session) {
	shown := struct{ User, Role, Zones, Mesh, Device, Until, Proof string }{
		User: cmp.Or(s.Email, s.Subject), Role: string(s.Role), Mesh: r.View.Keyring.Mesh.TrustDomain,
		Device: s.Device.Name(), Until: ui.Clock(time.Unix(s.Expires, 0)),
	}
	if s.Role != keyring.Owner {
		shown.Zones = zonesText(r, identity.Identity{Subject: s.Subject, Email: s.Email, Groups: s.Groups})
	}

	formTargets := []string{"'self'"}
	if request.port != "" {
		shown.Proof, formTargets = rand.Text(), append(formTargets, request.loopback())
	}
	confirmPage().Write(r.Writer, http.StatusOK, "command_line", shown, formTargets...)
}

// sendCode redirects the browser to the CLI with a code, or shows the code.
func (h *Handler) sendCode(r *web.Request, request cliRequest, s *session.Session) {
	claims := pendingLogin{Session: *s, Expires: r.Now().Add(shownCodeLife).Unix()}
	if request.port != "" {
		r.Body = http.MaxBytesReader(r.Writer, r.Body, maxLoginForm)
		proof := sha256.Sum256([]byte(r.PostFormValue(login.ParamProof)))
		claims.Proof, claims.Expires = proof[:], r.Now().Add(codeLife).Unix()
	}

	code, err := session.Sign(r.NodeID, h.cfg.NodeKey, session.TypeCode, claims)
	if err != nil {
		r.Fail(err)
		return
	}

	setCookie(r, pendingCookie, "", -time.Second, http.SameSiteLaxMode)
	if request.port == "" {
		codePage().Write(r.Writer, http.StatusOK, "command_line", code)
		return
	}

	query := url.Values{adminsession.ParamCode: {code}, adminsession.ParamState: {request.state},
		"host": {r.Host}}
	r.Writer.Header().Set("Cache-Control", "no-store")
	r.Writer.Header().Set("Location", request.loopback()+"/?"+query.Encode())
	// Use 307, so that the browser repeats the POST, with the proof, to the CLI.
	r.Writer.WriteHeader(http.StatusTemporaryRedirect)
}
