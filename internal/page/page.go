// Package page renders the HTML pages that a node itself serves: sign-in, sign-out, the portal, error pages
// and the console. All pages share one style, with light and dark modes, and a content security policy that
// by default allows only that style, by its hash. The policy also allows same-origin scripts if the template
// has a script element, an event stream if it has a data-live attribute, and data URL images if it has an img
// element. All pages show times in the reader's time zone (see Time), and the organization's branding (see
// WithBrand).
//
// A page is fully rendered before its first byte is sent. No page is cached, is accessible to the window that
// opened it, or sends its URL to other origins as a referrer. Only a Message can be shown in a frame, as
// allowed by Message.Frames.
//
// Callers provide the content, and decide whether a client wants a page at all.
package page

import (
	"bytes"
	"crypto/sha256"
	_ "embed"
	"encoding/base64"
	"html/template"
	"io"
	"net/http"
	"net/url"
	"strings"

	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

// ResponseHeader distinguishes the node's own responses from an application's. Its value is a code that
// identifies the response.
const ResponseHeader = "X-Iapmesh-Response"

//go:embed style.css
var source string

// Style is the stylesheet of all pages. Comments are stripped in advance, because html/template would remove
// them and the policy's hash must match what the browser receives.
var Style = stripCSSComments(source) // read-only

var styleSource = hashSource(Style) // read-only

// stripCSSComments removes comments and the line breaks after them. It runs at every start of the program,
// where a regular expression would be too slow.
func stripCSSComments(css string) string {
	var parts []string
	for css != "" {
		before, comment, _ := strings.Cut(css, "/*")
		_, after, _ := strings.Cut(comment, "*/")
		parts, css = append(parts, before), strings.TrimLeft(after, "\n")
	}
	return strings.Join(parts, "")
}

// hashSource returns the content security policy source that allows an inline style or script with exactly
// this text.
func hashSource(text string) string {
	sum := sha256.Sum256([]byte(text))
	return "'sha256-" + base64.StdEncoding.EncodeToString(sum[:]) + "'"
}

var frame = `<!doctype html>
<html lang="en"><head><meta charset="utf-8"><meta name="viewport" content="width=device-width, initial-scale=1">
<title>{{template "title" .}}</title><style>` + Style + `</style></head>
<body>{{block "page" .}}<main class="page">{{template "brand"}}<div class="sheet">{{template "body" .}}</div></main>{{end}}</body></html>
` + messageText + copyText + zoneSlot + brandText // read-only

// CopyButton is a button that copies the text of the element with the ID "copy". Without JavaScript the
// button is hidden, and clicking the text selects all of it.
const CopyButton = `<button type="button" hidden>Copy</button>` + script

// continueButton is a button that reloads a framed page with its host's cookies. Some browsers ask the user
// before sending cookies from within another site's page (Storage Access API).
const continueButton = `<button type="button" id="continue" hidden>Continue</button>` + script

const script = `<script src="` + PathScript + `"></script>`

// PathScript is the path at which each host must serve WriteScript, because the content security policy does
// not allow that script inline.
const PathScript = "/.iapmesh/page.js"

const scriptText = `const button = document.querySelector("button:not([data-copy])")
const copy = () => {
  getSelection().selectAllChildren(document.getElementById("copy"))
  button.textContent = document.execCommand("copy") ? "Copied" : "The code is selected: copy it with the keyboard"
}
const reload = async () => {
  await document.requestStorageAccess?.().catch(() => {})
  location.reload()
}
button.hidden = false
button.onclick = button.id == "continue" ? reload : copy
`

// WriteScript writes the script for the page buttons as the response.
func WriteScript(w http.ResponseWriter) {
	w.Header().Set("Content-Type", "text/javascript; charset=utf-8")
	w.Header().Set("X-Content-Type-Options", "nosniff")
	_, _ = io.WriteString(w, scriptText) // it fails only if the client has disconnected
}

// Template is a page template that uses the common layout.
type Template struct {
	html *template.Template
	sources
}

// sources lists what the content security policy allows in addition to the stylesheet.
type sources struct {
	scripts        string // script sources, each preceded by a space
	events, images bool
}

// Parse parses html/template text into a page. The text must define "title", and either "body" for content
// within the default layout or "page" for the entire visible page. Like template.Must, Parse panics on an
// error, because the text is part of the program.
func Parse(text string) Template {
	t := Template{html: template.Must(template.Must(template.New("frame").Parse(frame)).Parse(text))}
	if strings.Contains(text, "<script ") {
		t.scripts = " 'self'"
	}
	if strings.Contains(text, `{{template "copy-script"}}`) {
		t.scripts += " " + hashSource(copyScript)
	}
	t.events, t.images = strings.Contains(text, " data-live="), strings.Contains(text, "<img ")
	return t
}

// Write renders the page as the response, with code as the value of ResponseHeader. Forms on the page may be
// submitted only to the origins in formAction. That includes any redirects after the submission, because
// browsers apply form-action to the whole redirect chain.
func (t Template) Write(w http.ResponseWriter, status int, code string, data any, formAction ...string) {
	w.Header().Set("X-Frame-Options", "DENY")
	t.write(w, status, code, data, origins{forms: formAction})
}

// Part renders one named template of the page, such as "page".
func (t Template) Part(name string, data any) ([]byte, error) {
	var out bytes.Buffer
	err := t.html.ExecuteTemplate(&out, name, data)
	return withTimeElements(out.Bytes()), err
}

// origins lists the origins to which a page may submit forms, and the origins that may embed it in a frame.
type origins struct{ forms, frames []string }

func (t Template) write(w http.ResponseWriter, status int, code string, data any, allowed origins) {
	var out bytes.Buffer
	if err := t.html.Execute(&out, data); err != nil {
		w.Header().Set(ResponseHeader, "error")
		http.Error(w, "this page cannot be shown", http.StatusInternalServerError)
		return
	}

	html, hasTimes := withTimeScript(withTimeElements(out.Bytes()))
	html, hasLogo := withBrand(w, html)
	needs := t.sources
	needs.images = needs.images || hasLogo
	if hasTimes {
		needs.scripts += " " + timeSource()
	}

	h := w.Header()
	h.Set(ResponseHeader, code)
	h.Set("Content-Type", "text/html; charset=utf-8")
	h.Set("Content-Security-Policy", needs.policy(allowed.forms, allowed.frames))
	h.Set("X-Content-Type-Options", "nosniff")
	// Keep an application's scripts from holding a reference to this window.
	h.Set("Cross-Origin-Opener-Policy", "same-origin")
	h.Set("Referrer-Policy", "same-origin") // no-referrer would send form posts with Origin: null
	h.Set("Cache-Control", "no-store")

	w.WriteHeader(status)
	_, _ = w.Write(html) // fails only if the client has disconnected
}

// Link is a hyperlink on a page.
type Link struct {
	Text, URL string
	NewTab    bool
	// Fragment marks a link that leads back to the current URL, so a script appends the #fragment, which
	// servers never see. A Message includes that script if its Button needs it.
	Fragment bool
}

// Message is a page that shows a single message. Other pages can embed it, without its title, with {{template
// "message" .}}.
type Message struct {
	Title string
	Text  []string // paragraphs
	Alert string   // optional description of what went wrong
	// Ask starts the sentence that Contact completes, for example "To get access, ask". See Whom.
	Ask, Contact string
	Button       Link // the primary action
	Links        []Link
	Request      string // request ID, which lets an administrator find the cause
	// Frames lists the origins that may embed the page in a frame, or * for all. If set, links open in a new
	// tab.
	Frames []string
	// Continue adds a button that reloads the page, for use after the user has signed in from another tab.
	Continue bool
}

var address = lazy.MustCompile(`https://[^\s<>"]*[^\s<>".,;:!?)]|[\w.+-]+@[\w-]+(\.[\w-]+)+`) // read-only

// Whom splits Contact into plain text and links. Email addresses and https URLs become links, and mailto
// links get a subject that describes the problem.
func (m Message) Whom() []Link {
	var parts []Link
	contact, subject := strings.TrimRight(m.Contact, ". "), m.Title
	if m.Request != "" {
		subject += ", request " + m.Request
	}
	at := 0
	for _, found := range address.Compiled().FindAllStringIndex(contact, -1) {
		link := Link{Text: contact[found[0]:found[1]], URL: contact[found[0]:found[1]]}
		if !strings.HasPrefix(link.URL, "https:") {
			link.URL = "mailto:" + link.URL + "?subject=" + url.PathEscape(subject)
		}
		parts = append(parts, Link{Text: contact[at:found[0]]}, link)
		at = found[1]
	}
	return append(parts, Link{Text: contact[at:]})
}

// Write renders the message as the response, with code as the value of ResponseHeader.
func (m Message) Write(w http.ResponseWriter, status int, code string) {
	switch {
	case len(m.Frames) == 0:
		message().Write(w, status, code, m)
	case m.Continue:
		continued().write(w, status, code, m, origins{frames: m.Frames})
	default:
		message().write(w, status, code, m, origins{frames: m.Frames})
	}
}

// The templates for a Message, without and with the Continue button. Each is parsed once and never modified.
var (
	message   = lazy.Parse(Parse, messagePage(""))
	continued = lazy.Parse(Parse, messagePage(continueButton))
)

func messagePage(button string) string {
	return `{{define "title"}}{{.Title}}{{end}}{{define "body"}}<h1>{{.Title}}</h1>{{template "message" .}}` + button +
		`{{if .Request}}{{if not .Contact}}<p class="soft id">Request {{template "copy" .Request}}</p>{{end}}` +
		`{{end}}{{if or .Request .Button.Fragment}}{{template "copy-script"}}{{end}}{{end}}`
}

const messageText = `{{define "message"}}
{{with .Alert}}<p class="note urgent" role="alert">{{.}}</p>{{end}}
{{range .Text}}<p>{{.}}</p>{{end}}
{{if .Contact}}<p class="id">{{.Ask}} {{range .Whom}}{{if .URL}}<a href="{{.URL}}">{{.Text}}</a>{{else}}{{.Text}}{{end}}{{end}}.{{with .Request}} Give them this request ID: {{template "copy" .}}{{end}}</p>{{end}}
{{with .Button}}{{if .Text}}<p><a class="button" {{if and .Fragment (not .NewTab)}}data-fragment="" {{end}}href="{{.URL}}"{{if or .NewTab (and $.Frames .URL)}} target="_blank" rel="noopener"{{end}}>{{.Text}}</a></p>{{end}}{{end}}
{{if .Links}}<nav aria-label="Next steps">{{range .Links}}<a {{if and .Fragment (not .NewTab)}}data-fragment="" {{end}}href="{{.URL}}"{{if or .NewTab $.Frames}} target="_blank" rel="noopener"{{end}}>{{.Text}}</a>{{end}}</nav>{{end}}
{{end}}`

// Wanted reports whether the client asked for an HTML page rather than data. It returns false for programs
// such as pip, which accept HTML in addition to their own format.
func Wanted(r *http.Request) bool {
	accept := r.Header.Get("Accept")
	return strings.Contains(accept, "text/html") && !strings.Contains(accept, "application/vnd.")
}

func (s sources) policy(formAction, frames []string) string {
	var more string
	if s.scripts != "" {
		more = "script-src" + s.scripts + "; "
	}
	if s.events {
		more += "connect-src 'self'; "
	}
	if s.images {
		more += "img-src data:; "
	}

	if len(formAction) == 0 {
		formAction = []string{"'none'"}
	}
	if len(frames) == 0 {
		frames = []string{"'none'"}
	}

	return "default-src 'none'; " + more + "style-src " + styleSource + "; form-action " +
		strings.Join(formAction, " ") + "; base-uri 'none'; frame-ancestors " + strings.Join(frames, " ")
}
