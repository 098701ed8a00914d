package repost

import (
	"bufio"
	"crypto/sha256"
	"encoding/base64"
	"html/template"
	"net/http"

	"github.com/iapmesh/iapmesh/internal/page"
)

// The form has no action, so the browser posts it to the page's own URL and we never write or parse a URL.
// The button and the script come last, so a truncated page posts nothing.
const (
	beforeStyle = `<!doctype html>
<html lang="en"><head><meta name="viewport" content="width=device-width, initial-scale=1">
<title>Continue to the application</title><style>`
	beforeFields = `</style></head>
<body><main class="page"><div class="sheet"><h1>Continue to the application</h1>
<form method="post">
`
	afterFields = `<button>Continue</button></form></div></main><script>` + script + `</script></body></html>
`

	// script calls submit through the prototype, because a field named "submit" would hide the form's method.
	// It removes the button so that the user cannot post the form twice.
	script = `document.querySelector("button").remove()
HTMLFormElement.prototype.submit.call(document.querySelector("form"))`
)

// contentSecurityPolicy omits form-action. Browsers apply that directive to all redirects after the post, and
// an application may finish its sign-in on another host or in a desktop app.
var contentSecurityPolicy = "default-src 'none'; script-src " + hashSource(script) +
	"; style-src " + hashSource(page.Style) + "; base-uri 'none'; frame-ancestors 'none'" // read-only

func hashSource(text string) string {
	sum := sha256.Sum256([]byte(text))
	return "'sha256-" + base64.StdEncoding.EncodeToString(sum[:]) + "'"
}

// WritePage writes the page that posts the form again. code identifies the response in page.ResponseHeader.
//
// It does not use page.Template, which renders the entire page in memory, supports only UTF-8, and detaches
// the window from its opener. An application needs the opener if it signs users in through a popup.
//
// The page omits form-action, which would break redirects. Multipart forms are rejected, because markup
// cannot refill a file input.
func (f *Form) WritePage(w http.ResponseWriter, status int, code string) {
	h := w.Header()
	h.Set(page.ResponseHeader, code)
	h.Set("Content-Type", "text/html; charset="+f.charset)
	h.Set("Content-Security-Policy", contentSecurityPolicy)
	h.Set("X-Frame-Options", "DENY")
	h.Set("X-Content-Type-Options", "nosniff")
	h.Set("Referrer-Policy", "same-origin") // with no-referrer, the post would have Origin: null
	h.Set("Cache-Control", "no-store")
	w.WriteHeader(status)

	// A write fails only if the client has disconnected.
	out := bufio.NewWriter(w)
	_, _ = out.WriteString(beforeStyle + page.Style + beforeFields)
	for _, field := range f.fields {
		_, _ = out.WriteString(`<input type="hidden" name="`)
		template.HTMLEscape(out, field.name)
		_, _ = out.WriteString(`" value="`)
		template.HTMLEscape(out, field.value)
		_, _ = out.WriteString("\">\n")
	}
	_, _ = out.WriteString(afterFields)
	_ = out.Flush()
}
