// Package page renders the HTML that a node itself shows to people: sign-in, sign-out, the portal, refusals, the
// console. It gives all of them one look, light and dark, and a content security policy that allows the page's own
// style by its hash and nothing else. A page may also have scripts of its own host, if its text names one, a
// stream of events, if its text has the attribute data-live, and images that are part of the page, if its text
// has an img element. All pages show times in the reader's zone (Time), and who runs the mesh (WithBrand).
//
// Invariants. A page is rendered whole before its first byte is sent. No page is cached, in reach of the window
// that opened it, or names its address to others. Only a Message can be shown in a frame, by Message.Frames.
//
// It leaves to others what a page says, and whether a client wants a page at all.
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

// ResponseHeader tells our own answers from an application's: it names the answer.
const ResponseHeader = "X-Iapmesh-Response"

//go:embed style.css
var source string

// Style is the stylesheet of all pages. It has no comments: html/template removes them, and the policy names the
// hash of what the browser gets.
var Style = stripCSSComments(source) // never written

var styleSource = hashSource(Style) // never written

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

// hashSource allows a style or a script with exactly this text.
func hashSource(text string) string {
	sum := sha256.Sum256([]byte(text))
	return "'sha256-" + base64.StdEncoding.EncodeToString(sum[:]) + "'"
}

var frame = `<!doctype html>
<html lang="en"><head><meta charset="utf-8"><meta name="viewport" content="width=device-width, initial-scale=1">
<title>{{template "title" .}}</title><style>` + Style + `</style></head>
<body>{{block "page" .}}<main class="page">{{template "brand"}}<div class="sheet">{{template "body" .}}</div></main>{{end}}</body></html>
` + messageText + copyText + zoneSlot + brandText // never written

// CopyButton is a button that copies the text of the element with the id "copy". Without scripts, there is no
// button: a click on the text selects all of it.
const CopyButton = `<button type="button" hidden>Copy</button>` + script

// continueButton is a button that loads a page in a frame again, with the cookies of its host. Some browsers ask
// the user before they send these within a page of another site (Storage Access API).
const continueButton = `<button type="button" id="continue" hidden>Continue</button>` + script

const script = `<script src="` + PathScript + `"></script>`

// PathScript is where WriteScript has to answer, on each host: the policy forbids scripts within a page.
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

// WriteScript answers with the script of the buttons.
func WriteScript(w http.ResponseWriter) {
	w.Header().Set("Content-Type", "text/javascript; charset=utf-8")
	w.Header().Set("X-Content-Type-Options", "nosniff")
	_, _ = io.WriteString(w, scriptText) // it fails only if the client has disconnected
}

// Template is a page within the common frame.
type Template struct {
	html *template.Template
	sources
}

// sources is what the policy allows besides the style.
type sources struct {
	scripts        string // each with a space before it
	events, images bool
}

// Parse makes a page of html/template text that defines "title" and either "body", the content of a page that is
// one sheet, or "page", all that the browser shows. It panics on a mistake in it, as template.Must does, for the
// text is part of the program.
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

// Write answers with the page; code names the answer in ResponseHeader. A form on it may be submitted to the
// origins in formAction only, and so may no later redirect of that submission lead elsewhere: browsers apply
// form-action to the whole chain.
func (t Template) Write(w http.ResponseWriter, status int, code string, data any, formAction ...string) {
	w.Header().Set("X-Frame-Options", "DENY")
	t.write(w, status, code, data, origins{forms: formAction})
}

// Part renders one template that the text defines, such as "page".
func (t Template) Part(name string, data any) ([]byte, error) {
	var out bytes.Buffer
	err := t.html.ExecuteTemplate(&out, name, data)
	return withTimeElements(out.Bytes()), err
}

// origins are those to which a page may send forms, and those that may show it in a frame.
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
	h.Set("Cross-Origin-Opener-Policy", "same-origin") // no script of an application keeps hold of the window
	h.Set("Referrer-Policy", "same-origin")            // no-referrer would send form posts with Origin: null
	h.Set("Cache-Control", "no-store")
	w.WriteHeader(status)
	_, _ = w.Write(html) // the client has gone: nobody is left to tell
}

// Link leads on from a page.
type Link struct {
	Text, URL string
	NewTab    bool
	// It leads back to this address, so a script gives it the #fragment, which no server knows. A message has
	// the script if its button needs it.
	Fragment bool
}

// Message is a page that says one thing. Other pages can show it by {{template "message" .}}, without its title.
type Message struct {
	Title string
	Text  []string // paragraphs
	Alert string   // what went wrong, if something did
	// Ask begins the sentence that Contact ends, for example "To get access, ask". See Whom.
	Ask, Contact string
	Button       Link // what most people do next
	Links        []Link
	Request      string // its id, by which an administrator finds why
	// Origins whose pages may show this one in a frame; * is all. Links then open in a new tab.
	Frames   []string
	Continue bool // it has a button that loads the page again, once the user has signed in in another tab
}

var address = lazy.MustCompile(`https://[^\s<>"]*[^\s<>".,;:!?)]|[\w.+-]+@[\w-]+(\.[\w-]+)+`) // never written

// Whom is Contact in parts. E-mail addresses and https URLs in it are links; a mail gets a subject that says what
// it is about.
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

// Write answers with the message; code as in Template.Write.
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

// These are parsed once and never change.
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

// Wanted reports whether the client asked for a page rather than for data. Programs such as pip also accept
// pages, besides a format of their own.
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
