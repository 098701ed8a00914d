package page_test

import (
	"crypto/sha256"
	"encoding/base64"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/page"
)

func TestThePolicyAllowsThePagesOwnStyleAndNothingElse(t *testing.T) {
	t.Parallel()
	w := httptest.NewRecorder()
	page.Parse(`{{define "title"}}T{{end}}{{define "body"}}<p>{{.}}</p>{{end}}`).Write(w, http.StatusTeapot,
		"tea", "<b>", "'self'")
	body := w.Body.String()
	_, rest, ok := strings.Cut(body, "<style>")
	css, _, closed := strings.Cut(rest, "</style>")
	if !ok || !closed {
		t.Fatalf("no style in %s", body)
	}
	sum := sha256.Sum256([]byte(css))
	policy := w.Header().Get("Content-Security-Policy")
	if want := "style-src 'sha256-" + base64.StdEncoding.EncodeToString(sum[:]) +
		"'"; !strings.Contains(policy, want) {
		t.Errorf("policy %q lacks %q: a browser would show the page without its style", policy, want)
	}
	if !strings.Contains(policy, "form-action 'self';") || !strings.Contains(policy, "default-src 'none';") {
		t.Errorf("policy %q", policy)
	}
	if w.Code != http.StatusTeapot || w.Header().Get(page.ResponseHeader) != "tea" ||
		!strings.Contains(body, "<p>&lt;b&gt;</p>") {
		t.Errorf("status %d, header %v, body %s", w.Code, w.Header(), body)
	}
}

func TestAPageMayHaveOnlyTheScriptsAndEventsThatItsTextNames(t *testing.T) {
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
			t.Errorf("%s: policy %q", name, policy)
		}
	}
}

func TestAMessageEscapesWhatItIsToldAndFollowsNoScript(t *testing.T) {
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
			t.Errorf("page holds %s: %s", bad, body)
		}
	}
	for _, link := range []string{`<a href="https://a.example/?a=1&amp;b=2">on</a>`,
		`(<a href="mailto:help@example.com?subject=%3Ci%3E%2C%20request%20%3Cq%3E">help@example.com</a>), `,
		`<a href="https://help.example.com/?a=1">https://help.example.com/?a=1</a>. Give them this request ID`,
	} {
		if !strings.Contains(body, link) {
			t.Errorf("%s is missing: %s", link, body)
		}
	}
	if got := w.Header().Get("Content-Security-Policy"); !strings.Contains(got, "form-action 'none'") {
		t.Errorf("policy %q", got)
	}
}

func TestARequestIDHasACopyButtonWhoseScriptThePolicyAllows(t *testing.T) {
	t.Parallel()
	for _, contact := range []string{"", "IT"} {
		w := httptest.NewRecorder()
		page.Message{Title: "No", Request: "0123", Contact: contact}.Write(w, http.StatusForbidden, "denied")
		before, rest, _ := strings.Cut(w.Body.String(), "<script>")
		script, _, _ := strings.Cut(rest, "</script>")
		sum := sha256.Sum256([]byte(script))
		want := "; script-src 'sha256-" + base64.StdEncoding.EncodeToString(sum[:]) + "'; "
		if policy := w.Header().Get("Content-Security-Policy"); !strings.Contains(policy, want) {
			t.Errorf("policy %q, want %q", policy, want)
		}
		if !strings.Contains(before, `<code>0123</code> <button type="button" class="quiet" data-copy hidden>`) {
			t.Errorf("no button that is hidden without scripts: %s", before)
		}
	}
}
