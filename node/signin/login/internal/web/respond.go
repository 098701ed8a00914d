package web

import (
	"encoding/json"
	"net/http"
	"net/url"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// Redirect redirects the browser. The URL may contain a ticket, so the response disables caching and the
// Referer header.
func (r *Request) Redirect(code, to string) {
	status := http.StatusFound
	if r.HTTP.Method == http.MethodPost {
		status = http.StatusSeeOther
	}
	r.RedirectWith(status, code, to)
}

// RedirectWith is Redirect with a specific status.
func (r *Request) RedirectWith(status int, code, to string) {
	h := r.Writer.Header()
	h.Set(page.ResponseHeader, code)
	h.Set("Cache-Control", "no-store")
	h.Set("Referrer-Policy", "no-referrer")
	h.Set("Location", to)
	r.Writer.WriteHeader(status)
}

// WriteJSON responds with a JSON document that must not be cached.
func (r *Request) WriteJSON(status int, contentType string, answer any) {
	h := r.Writer.Header()
	h.Set("Content-Type", contentType)
	h.Set("Cache-Control", "no-store")
	h.Set("X-Content-Type-Options", "nosniff")
	r.Writer.WriteHeader(status)
	_ = json.NewEncoder(r.Writer).Encode(answer) // fails only if the client has disconnected
}

// SignInURL returns the URL of a page on the sign-in host, with the port that the user's region uses.
func (r *Request) SignInURL(path string, query url.Values) string {
	u := "https://" + r.Settings.SignInHost + r.Port + path
	if len(query) > 0 {
		u += "?" + query.Encode()
	}
	return u
}

// StepUpURL returns a URL that starts a step-up and then returns to t.
func (r *Request) StepUpURL(t Target, stepUp identity.StepUp) string {
	query := url.Values{"rd": {t.URI}}
	if !stepUp.IsZero() {
		query.Set(identity.StepUpParameter, stepUp.String())
	}
	return Target{Host: t.Host, URI: PathSignIn + "?" + query.Encode()}.URL(r.Port)
}

// WithReturn appends the user's return URL, if any, to path as the rd parameter.
func (r *Request) WithReturn(path string) string {
	if r.Aim.Host == "" {
		return path
	}
	return path + "?" + url.Values{"rd": {r.Aim.Address(r.Port)}}.Encode()
}

// When formats a time for a page, which displays it in the reader's time zone.
func (r *Request) When(t time.Time) string {
	d, text := t.Sub(r.Now()), page.Time(t, t.UTC().Format("2 Jan 15:04 UTC"))
	switch {
	case d > 0:
		return text + " (in " + phrase.About(d) + ")"
	case d > -time.Minute:
		return text + " (just now)"
	}
	return text + " (" + phrase.Count(phrase.Rounded(-d)) + " ago)"
}
