package session_test

import (
	"encoding/base64"
	"errors"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// FuzzVerify checks that no input causes a panic, that each error has the right kind, and that go-jose
// verifies each accepted token with the same key.
func FuzzVerify(f *testing.F) {
	m := newMesh(f)
	good, _ := m.signIn("eu")
	ticket, err := m.minter("eu").Sign(m.view, session.Handoff("billing.example.com"), "x")
	if err != nil {
		f.Fatal(err)
	}

	p := m.parts()
	p.header["krev"] = "9.9"
	for _, seed := range []string{
		"", ".", "..", "...", good, ticket, good[:len(good)-1], good + ".", strings.ReplaceAll(good, ".", ".."),
		"e30.e30.e30",
		p.signWithKey(f, m.private["eu"]), p.signWithKey(f, m.private["bill"]),
	} {
		f.Add(seed)
	}

	v, route := m.verifier(), m.route("billing")
	f.Fuzz(func(t *testing.T, token string) {
		s, err := v.Verify(m.view, route, token)
		if err == nil {
			parsed, joseErr := jose.ParseSignedCompact(token, []jose.SignatureAlgorithm{jose.EdDSA})
			if joseErr != nil {
				t.Fatalf("Verify accepted a token that go-jose cannot parse: %v", joseErr)
			}
			if _, joseErr = parsed.Verify(m.private["eu"].Public()); joseErr != nil || s == nil {
				t.Fatalf("Verify accepted a token whose signature go-jose rejects: %v", joseErr)
			}
			return
		}

		var unknown *session.UnknownKeyError
		newer := errors.As(err, &unknown) && unknown.Newer
		if kind := fault.KindOf(err); newer && kind != fault.Unavailable || !newer &&
			kind != fault.Unauthenticated {
			t.Fatalf("Verify: got error %v of kind %v, want Unavailable for a newer key and Unauthenticated otherwise",
				err, kind)
		}
	})
}

// FuzzCookies checks that a written token can be read back. For any Cookie header, ReadCookie must return a
// token of bounded size, and StripCookies must remove all iapmesh cookies.
func FuzzCookies(f *testing.F) {
	for _, seed := range []string{
		"", "a=1", "__Host-iapmesh_session=x", "__Host-iapmesh_session=2~x; __Host-iapmesh_session_1=y",
		"__Host-iapmesh_session=4~; __Host-iapmesh_session_1=~", "; ;=;__Host-iapmesh_=;",
		"\t__HOST-iapmesh_session\t=1",
	} {
		f.Add(seed, uint16(9000))
	}

	f.Fuzz(func(t *testing.T, line string, size uint16) {
		r := httptest.NewRequest(http.MethodGet, "/", nil)
		r.Header["Cookie"] = []string{line}
		if token := session.ReadCookie(r); len(token) > session.MaxToken || strings.ContainsAny(token, "~;") {
			t.Fatalf("ReadCookie returned %d bytes (%.80q), want at most MaxToken bytes without ~ or ;", len(token), token)
		}

		session.StripCookies(r.Header)
		if token := session.ReadCookie(r); token != "" {
			t.Fatalf("ReadCookie after StripCookies = %q, want no token", token)
		}
		session.StripCookies(r.Header)
		for pair := range strings.SplitSeq(strings.Join(r.Header["Cookie"], ";"), ";") {
			if strings.HasPrefix(strings.ToLower(strings.Trim(pair, " \t")), "__host-iapmesh_") {
				t.Fatalf("the cookie %q remains after StripCookies", pair)
			}
		}

		token := strings.Repeat("x", min(int(size), session.MaxToken)) + "y"
		if len(token) > session.MaxToken {
			return
		}

		w := httptest.NewRecorder()
		session.WriteCookie(w, token, time.Hour)
		back := httptest.NewRequest(http.MethodGet, "/", nil)
		for _, c := range w.Result().Cookies() {
			back.AddCookie(c)
		}
		if session.ReadCookie(back) != token {
			t.Fatalf("ReadCookie did not return the written token of %d bytes", len(token))
		}
	})
}

// FuzzReadCredentials checks that each credential found names the header that contains it, so that deleting
// those headers removes all credentials.
func FuzzReadCredentials(f *testing.F) {
	m := newMesh(f)
	good, _ := m.signIn("eu")
	for _, seed := range []string{"", "Basic", "Basic Og==", "Basic YTpi", "bearer \t" + good, good,
		"Basic " + base64.StdEncoding.EncodeToString([]byte("any:"+good))} {
		f.Add(seed, "Bearer "+good)
		f.Add("", seed)
	}

	f.Fuzz(func(t *testing.T, proxy, line string) {
		r := httptest.NewRequest(http.MethodGet, "/", nil)
		r.Header["Proxy-Authorization"], r.Header["Authorization"] = []string{proxy}, slices.Repeat([]string{line}, 9)
		found := session.ReadCredentials(r)
		if len(found) > 4 {
			t.Fatalf("ReadCredentials returned %d credentials, want at most 4", len(found))
		}

		for _, c := range found {
			if c.Token == "" || session.IsSession(c.Token, m.view.Config.Settings) && len(c.Token) > session.MaxToken {
				t.Fatalf("ReadCredentials returned a token of %d bytes, want it non-empty and, for a session, at most MaxToken",
					len(c.Token))
			}
			delete(r.Header, c.Header)
		}
		if left := session.ReadCredentials(r); left != nil {
			t.Fatalf("credentials after their headers were deleted = %v, want none", left)
		}
	})
}
