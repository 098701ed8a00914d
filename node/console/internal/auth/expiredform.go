package auth

import (
	"errors"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/adminsession"
)

// maxExpiredForms limits how many forms from clients without a valid session are held in memory at a time.
const maxExpiredForms = 4

var expiredFormPage = lazy.Parse(page.Parse, web.MustRead(files, "expiredform"))

// refuseForm responds to a form that was posted without a valid session. The user signs in again in another
// tab, and then resubmits the form from this one.
//
// The node stores nothing, and signing in submits nothing. The second submission is an ordinary same-origin
// POST, so its session, role and resource versions are all checked again.
func (h *Handler) refuseForm(r *web.Request, why error) {
	signIn := signInURL(r, "/", "", false)
	m := page.Message{Title: "Your session has ended", Button: page.Link{Text: "Sign in again", URL: signIn}}
	if r.URL.Path == adminsession.PathSignOut {
		m.Button.URL = markSignedOut(r)
		m.Write(r.Writer, http.StatusForbidden, "session_ended")
		return
	}

	// Read the form only after ErrExpired, which implies a cookie signed by a control node. Input from
	// unauthenticated clients is never read.
	if errors.Is(why, adminsession.ErrExpired) && tryAcquire(h.expiredForms) {
		defer func() { <-h.expiredForms }()
		if returnForm(r, signIn) {
			return
		}
	}

	m.Button.NewTab = true
	m.Text = []string{"Nothing was changed. To keep your input, leave this tab open and sign in again in a " +
		"new tab. Then reload this page, and let your browser resend the form."}
	m.Write(r.Writer, http.StatusForbidden, "session_ended")
}

// returnForm responds with a copy of the posted form. It writes nothing and returns false if the form is
// malformed, or contains a file or a private key.
func returnForm(r *web.Request, signIn string) bool {
	if r.ReadForm() != nil || r.MultipartForm != nil && len(r.MultipartForm.File) > 0 {
		return false
	}

	data := struct {
		SignIn, Path string
		Fields       url.Values
		Texts        []string // multi-line input, which the user may want to copy
	}{SignIn: signIn, Path: r.URL.EscapedPath(), Fields: r.PostForm}
	for _, values := range r.PostForm {
		for _, value := range values {
			if resource.HasPrivateKey([]byte(value)) {
				return false
			}
			if strings.Contains(value, "\n") {
				data.Texts = append(data.Texts, value)
			}
		}
	}
	slices.Sort(data.Texts)

	expiredFormPage().Write(r.Writer, http.StatusForbidden, "session_ended", data, "'self'")
	return true
}
