package repost_test

import (
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"net/url"
	"slices"
	"strings"
	"testing"
	"testing/iotest"
	"unicode/utf8"

	"golang.org/x/net/html"

	"github.com/iapmesh/iapmesh/node/proxy/internal/repost"
)

func post(body string) *http.Request {
	r := httptest.NewRequest(http.MethodPost, "/acs", strings.NewReader(body))
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	return r
}

func pageOf(form *repost.Form) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	form.WritePage(w, http.StatusOK, "repost")
	return w
}

// submitted returns the field names and values that a browser would submit from the page. It fails the test
// if a value was not escaped and became markup.
func submitted(t *testing.T, page string) (fields []string) {
	t.Helper()
	var others []string
	tokens := html.NewTokenizer(strings.NewReader(page))
	for tokens.Next() != html.ErrorToken {
		switch token := tokens.Token(); {
		case token.Type != html.StartTagToken:
		case token.Data != "input":
			others = append(others, token.Data)
		case len(token.Attr) != 3:
			t.Fatalf("an input element has the attributes %q, want exactly 3", token.Attr)
		default:
			for _, attribute := range token.Attr[1:] {
				fields = append(fields, strings.ReplaceAll(attribute.Val, "\n", "\r\n"))
			}
		}
	}

	got := strings.Join(others, " ")
	if got != "html head meta title style body main div h1 form button script" {
		t.Errorf("page elements = %s, want html head meta title style body main div h1 form button script", got)
	}
	return fields
}

// decoded returns the names and values of a body, as the standard library decodes them.
func decoded(t *testing.T, body string) (fields []string) {
	t.Helper()
	for pair := range strings.FieldsFuncSeq(body, func(r rune) bool { return r == '&' }) {
		name, value, _ := strings.Cut(pair, "=")
		for _, text := range []string{name, value} {
			text, err := url.QueryUnescape(text)
			if err != nil {
				t.Fatalf("Read accepted a form that the standard library cannot decode: %v", err)
			}
			fields = append(fields, text)
		}
	}
	return fields
}

func checkUnchanged(t *testing.T, body string, form *repost.Form) {
	t.Helper()
	page, want := pageOf(form), decoded(t, body)
	if got := submitted(t, page.Body.String()); !slices.Equal(got, want) {
		t.Errorf("the browser would send %.200q, want %.200q", got, want)
	}

	charset := "UTF-8"
	if !utf8.ValidString(strings.Join(want, " ")) {
		charset = "windows-1252"
	}
	if got := page.Header().Get("Content-Type"); got != "text/html; charset="+charset {
		t.Errorf("Content-Type is %s, want the charset %s", got, charset)
	}
}

var validForms = map[string]string{
	"SAML":                 "SAMLResponse=PHNhbWw%2B%2F%3D%3D&RelayState=%2Fa%3Fb%3Dc%26d",
	"no fields":            "",
	"order and duplicates": "b=2&a=1&b=1&b=2",
	"empty values":         "a=&b&&c=+",
	"names of properties":  "submit=1&action=https%3A%2F%2Fevil.example&method=get",
	"HTML":                 "%22%3E%3Cb%3E=%22%27%3E%3C%2Fform%3E%3Cscript%3E%26amp%3B%3C%21--",
	"line breaks":          "a=%0D%0Aone%0D%0A%0D%0Atwo%0D%0A",
	"semicolons":           "a=1;b=2=3",
	"UTF-8":                "name=Zo%C3%AB+%F0%9F%98%80&_charset_=UTF-8",
	"Latin-1":              "name=Zo%EB%81&other=Zo%C3%AB",
}

func TestFormIsPostedUnchanged(t *testing.T) {
	t.Parallel()
	bodies := []string{"a=" + strings.Repeat("x", 1<<20-2), strings.Repeat("a=1&", 1000)}
	for _, body := range validForms {
		bodies = append(bodies, body)
	}

	for _, body := range bodies {
		form, err := repost.Read(post(body))
		if err != nil {
			t.Fatalf("Read(%.50s): got error %v, want success", body, err)
		}
		checkUnchanged(t, body, form)
	}
}

func FuzzRead(f *testing.F) {
	for _, body := range validForms {
		f.Add(body)
	}
	f.Add("a=%0A&=%0&b=%00")

	f.Fuzz(func(t *testing.T, body string) {
		form, err := repost.Read(post(body))
		if err == nil {
			checkUnchanged(t, body, form)
		}
	})
}

func TestReadRejectsUnsupportedForms(t *testing.T) {
	t.Parallel()
	header := func(name, value string) func(*http.Request) {
		return func(r *http.Request) { r.Header.Set(name, value) }
	}
	tooLarge := "a=" + strings.Repeat("x", 1<<20-1)

	for name, tc := range map[string]struct {
		body   string
		change func(*http.Request)
		want   error
	}{
		"multipart":       {"a=1", header("Content-Type", "multipart/form-data; boundary=x"), repost.ErrType},
		"plain text":      {"a=1", header("Content-Type", "text/plain"), repost.ErrType},
		"compressed":      {"a=1", header("Content-Encoding", "gzip"), repost.ErrType},
		"too large":       {tooLarge, nil, repost.ErrTooLarge},
		"unknown length":  {tooLarge, func(r *http.Request) { r.ContentLength = -1 }, repost.ErrTooLarge},
		"too many fields": {strings.Repeat("a=1&", 1001), nil, repost.ErrTooLarge},
		"NUL":             {"a=%00", nil, repost.ErrField},
		"LF alone":        {"a=1%0A2", nil, repost.ErrField},
		"CR in a name":    {"a%0D=1", nil, repost.ErrField},
		"no name":         {"=1", nil, repost.ErrField},
		"short escape":    {"a=%4", nil, repost.ErrField},
		"invalid escape":  {"a=%zz", nil, repost.ErrField},
		"another charset": {"_Charset_=Shift_JIS", nil, repost.ErrField},
		"cut off": {"a=1", func(r *http.Request) {
			r.Body = io.NopCloser(io.MultiReader(r.Body, iotest.ErrReader(io.ErrUnexpectedEOF)))
		}, io.ErrUnexpectedEOF},
	} {
		r := post(tc.body)
		if tc.change != nil {
			tc.change(r)
		}
		if _, err := repost.Read(r); !errors.Is(err, tc.want) {
			t.Errorf("%s: Read returned error %v, want %v", name, err, tc.want)
		}
	}
}

// The page's own text must have the same bytes in UTF-8 and windows-1252, or the hashes in its Content
// Security Policy would not match.
func TestPageIsASCII(t *testing.T) {
	t.Parallel()
	form, err := repost.Read(post("a=1"))
	if err != nil {
		t.Fatal(err)
	}
	if page := pageOf(form).Body.String(); len(page) != utf8.RuneCountInString(page) {
		t.Error("the page contains non-ASCII characters, want only ASCII")
	}
}

func TestBudgetLimitsFormsPerSourceAndInTotal(t *testing.T) {
	t.Parallel()
	var budget repost.Budget
	var releases []func()
	large := post("")
	large.ContentLength = -1
	fill := func(source netip.Addr) (forms int) {
		for ; forms < 1000; forms++ {
			release, ok := budget.Reserve(source, large)
			if !ok {
				break
			}
			releases = append(releases, release)
		}
		return forms
	}

	first := netip.MustParseAddr("2001:db8::1")
	if got := fill(first); got != 7 {
		t.Errorf("one source holds %d forms of 1 MiB, want 7", got)
	}
	if got := fill(first.Next()); got != 0 {
		t.Errorf("another address in the same network reserved %d more forms, want 0", got)
	}

	for i := range byte(20) {
		fill(netip.AddrFrom4([4]byte{192, 0, 2, i}))
	}
	if len(releases) != 60 {
		t.Errorf("all sources hold %d forms, want 60", len(releases))
	}

	for _, release := range releases {
		release()
	}
	if got := fill(first); got != 7 {
		t.Errorf("after the release, one source holds %d forms, want 7", got)
	}
}
