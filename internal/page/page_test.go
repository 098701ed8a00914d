package page_test

import (
	"crypto/sha256"
	"encoding/base64"
	"net/http"
	"net/http/httptest"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/page"
)

func TestCSPAllowsOnlyThePagesOwnStyle(t *testing.T) {
	t.Parallel()
	w := httptest.NewRecorder()
	page.Parse(`{{define "title"}}T{{end}}{{define "body"}}<p>{{.}}</p>{{end}}`).Write(w, http.StatusTeapot,
		"tea", "<b>", "'self'")

	body := w.Body.String()
	_, rest, ok := strings.Cut(body, "<style>")
	css, _, closed := strings.Cut(rest, "</style>")
	if !ok || !closed {
		t.Fatalf("the page has no style element: %s", body)
	}

	sum := sha256.Sum256([]byte(css))
	policy := w.Header().Get("Content-Security-Policy")
	if want := "style-src 'sha256-" + base64.StdEncoding.EncodeToString(sum[:]) +
		"'"; !strings.Contains(policy, want) {
		t.Errorf("Content-Security-Policy = %q, want it to contain %q so that browsers apply the page's style",
			policy, want)
	}
	if !strings.Contains(policy, "form-action 'self';") || !strings.Contains(policy, "default-src 'none';") {
		t.Errorf("Content-Security-Policy = %q, want form-action 'self' and default-src 'none'", policy)
	}

	if w.Code != http.StatusTeapot || w.Header().Get(page.ResponseHeader) != "tea" ||
		!strings.Contains(body, "<p>&lt;b&gt;</p>") {
		t.Errorf("response = status %d, headers %v, body %s; want 418, the response code \"tea\" and the escaped text",
			w.Code, w.Header(), body)
	}
}

func TestCSPAllowsScriptsAndEventsOnlyIfTemplateUsesThem(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct{ text, want string }{
		"text":   {`{{define "body"}}<p>text</p>{{end}}`, ""},
		"button": {`{{define "body"}}` + page.CopyButton + `{{end}}`, "script-src 'self'; "},
		"live": {`{{define "page"}}<main data-live="/events"></main><script src="/live.js"></script>{{end}}`,
			"script-src 'self'; connect-src 'self'; "},
	} {
		w := httptest.NewRecorder()
		page.Parse(`{{define "title"}}T{{end}}`+test.text).Write(w, http.StatusOK, "code", nil)

		policy := w.Header().Get("Content-Security-Policy")
		if !strings.HasPrefix(policy, "default-src 'none'; "+test.want+"style-src 'sha256-") {
			t.Errorf("%s: Content-Security-Policy = %q, want %q between default-src and style-src", name, policy, test.want)
		}
	}
}

func TestMessageEscapesTextAndDropsJavaScriptLinks(t *testing.T) {
	t.Parallel()
	w := httptest.NewRecorder()
	page.Message{
		Title: "<i>", Text: []string{"<u>"}, Alert: "<s>", Request: "<q>",
		Ask: "Ask", Contact: "<b>Help</b> (help@example.com), https://help.example.com/?a=1.",
		Links: []page.Link{{Text: "on", URL: "https://a.example/?a=1&b=2"},
			{Text: "off", URL: "javascript:alert(1)"}},
	}.Write(w, http.StatusForbidden, "denied")

	body := w.Body.String()
	for _, bad := range []string{"<i>", "<u>", "<s>", "<q>", "<b>", "javascript:"} {
		if strings.Contains(body, bad) {
			t.Errorf("the page contains an unescaped %s, want it escaped or removed: %s", bad, body)
		}
	}

	for _, link := range []string{`<a href="https://a.example/?a=1&amp;b=2">on</a>`,
		`(<a href="mailto:help@example.com?subject=%3Ci%3E%2C%20request%20%3Cq%3E">help@example.com</a>), `,
		`<a href="https://help.example.com/?a=1">https://help.example.com/?a=1</a>. Give them this request ID`,
	} {
		if !strings.Contains(body, link) {
			t.Errorf("the page lacks the link %s: %s", link, body)
		}
	}
	if got := w.Header().Get("Content-Security-Policy"); !strings.Contains(got, "form-action 'none'") {
		t.Errorf("Content-Security-Policy = %q, want form-action 'none'", got)
	}
}

func TestRequestIDHasCopyButtonAllowedByCSP(t *testing.T) {
	t.Parallel()
	for _, contact := range []string{"", "IT"} {
		w := httptest.NewRecorder()
		page.Message{Title: "No", Request: "0123", Contact: contact}.Write(w, http.StatusForbidden, "denied")

		before, rest, _ := strings.Cut(w.Body.String(), "<script>")
		script, _, _ := strings.Cut(rest, "</script>")
		sum := sha256.Sum256([]byte(script))
		want := "; script-src 'sha256-" + base64.StdEncoding.EncodeToString(sum[:]) + "'; "
		if policy := w.Header().Get("Content-Security-Policy"); !strings.Contains(policy, want) {
			t.Errorf("Content-Security-Policy = %q, want it to contain %q", policy, want)
		}
		if !strings.Contains(before, `<code>0123</code> <button type="button" class="quiet" data-copy hidden>`) {
			t.Errorf("want a copy button after the request ID, hidden until the script runs; page: %s", before)
		}
	}
}

func TestTimeRendersAsElementOnlyInBodyText(t *testing.T) {
	t.Parallel()
	at := time.Date(2030, 1, 2, 9, 0, 0, 0, time.UTC)
	marked := page.Time(at, "09:00 UTC")
	const element, forged = `<time datetime="2030-01-02T09:00:00Z">09:00 UTC</time>`, "\uE0001 rm\uE001"
	template := page.Parse(`{{define "title"}}{{.}}{{end}}{{define "body"}}<p title="{{.}}">{{.}}</p>{{end}}`)
	for text, want := range map[string][2]string{ // the expected output in the title and attribute, and in the paragraph's content
		"<b> " + marked:        {"&lt;b&gt; 09:00 UTC", "&lt;b&gt; " + element},
		marked + marked:        {"09:00 UTC09:00 UTC", element + element},
		page.OnTime(at, "day"): {"day", `<time datetime="2030-01-02T09:00:00Z" data-on>day</time>`},
		forged:                 {forged, forged},
	} {
		w := httptest.NewRecorder()
		template.Write(w, http.StatusOK, "code", text)

		body, paragraph := w.Body.String(), `<p title="`+want[0]+`">`+want[1]+"</p>"
		part, _ := template.Part("body", text)
		if !strings.Contains(body, "<title>"+want[0]+"</title>") || !strings.Contains(body, paragraph) ||
			string(part) != paragraph {
			t.Errorf("want the paragraph %s in both the page and Part (got %s), and plain text in the title", paragraph, part)
		}

		_, rest, hasScript := strings.Cut(body, `<script type="module">`)
		script, _, _ := strings.Cut(rest, "</script>")
		sum := sha256.Sum256([]byte(script))
		allowed := strings.Contains(w.Header().Get("Content-Security-Policy"),
			"; script-src 'sha256-"+base64.StdEncoding.EncodeToString(sum[:])+"'; ")
		if hasTime := text != forged; hasScript != hasTime || allowed != hasTime {
			t.Errorf("page with %s: has the time script = %t, CSP allows it = %t, want both %v",
				paragraph, hasScript, allowed, hasTime)
		}
	}
}

func TestTimeInsideTimeElementIsNotNested(t *testing.T) {
	t.Parallel()
	got, err := page.Parse(`{{define "title"}}T{{end}}{{define "body"}}<time datetime="x">{{.}}</time>{{end}}`).
		Part("body", page.Time(time.Now(), "today"))
	if err != nil || string(got) != `<time datetime="x">today</time>` {
		t.Errorf("Part = %s, %v, want a single time element", got, err)
	}
}

func TestPageShowsBrandingAttachedToResponseWriter(t *testing.T) {
	t.Parallel()
	for logo, want := range map[string]string{
		"":                         `<span class="owner"><strong>A &lt;b&gt;</strong></span>`,
		"data:image/png;base64,AA": `<img src="data:image/png;base64,AA" alt=""><strong>A &lt;b&gt;</strong>`,
	} {
		w := httptest.NewRecorder()
		page.Message{Title: "No"}.Write(page.WithBrand(w, "A <b>", func() string { return logo }),
			http.StatusForbidden, "denied")

		images := strings.Contains(w.Header().Get("Content-Security-Policy"), "img-src data:;")
		if !strings.Contains(w.Body.String(), want) || images != (logo != "") {
			t.Errorf("want %s on the page, and images allowed by the CSP only with a logo (allowed: %t); page: %s",
				want, images, w.Body)
		}
	}
}

func TestInlineStyleEqualsStylesheetWithCommentsRemoved(t *testing.T) {
	t.Parallel()
	css, err := os.ReadFile("style.css")
	if err != nil {
		t.Fatal(err)
	}

	if want := regexp.MustCompile(`(?s)/\*.*?\*/\n*`).ReplaceAllString(string(css), ""); page.Style != want {
		t.Errorf("Style is\n%s\nwant\n%s", page.Style, want)
	}
}
