package cachecontrol_test

import (
	"net/http"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/internal/wire/cachecontrol"
)

// headers parses header lines that are separated by "|". A line without a name is a Cache-Control value.
func headers(text string) http.Header {
	h := http.Header{}
	for line := range strings.SplitSeq(text, "|") {
		if name, value, named := strings.Cut(line, ": "); named {
			h.Add(name, value)
		} else if line != "" {
			h.Add("Cache-Control", line)
		}
	}
	return h
}

func TestMakePrivateForbidsStorageInSharedCaches(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		status   int
		in, want string
	}{
		"no header":         {200, "", "private"},
		"only Expires":      {200, "Expires: later", "private|Expires: later"},
		"browser lifetime":  {200, "public,max-age=60, immutable", "private, max-age=60, immutable"},
		"lines and case":    {206, `PUBLIC|S-MaxAge = "9",,|max-age=60`, "private, max-age=60"},
		"qualified private": {200, `private="a, b", max-age=60`, "private, max-age=60"},
		"quoted comma":      {200, `no-cache="a\", public"`, `private, no-cache="a\", public"`},
		"unclosed quote":    {200, `x="a, public, no-store`, "private, no-store"},
		"no-store":          {200, "no-store", "no-store"},
		"weakened no-store": {200, "no-store, must-understand", "private, no-store, must-understand"},
		"304":               {304, "public, max-age=60", "private, max-age=60"},
		"304 with Expires":  {304, "Expires: later", "private|Expires: later"},
		"bare 304":          {304, "CDN-Cache-Control: max-age=9", ""},
		"CDN lifetimes": {200, "no-store|CDN-Cache-Control: max-age=9|Netlify-CDN-Cache-Control: public|" +
			"Akamai-Cache-Control: max-age=9|Surrogate-Control: max-age=9|Edge-Control: !no-store|X-Accel-Expires: 9",
			"no-store"},
		"CDN prohibitions": {200, "Edge-Control: max-age=9, no-store|X-Accel-Expires: 0",
			"private|Edge-Control: no-store|X-Accel-Expires: 0"},
		"Edge Side Includes": {200, `Surrogate-Control: max-age=9, content="ESI/1.0"`,
			`private|Surrogate-Control: no-store, content="ESI/1.0"`},
	} {
		h := headers(tc.in)
		cachecontrol.MakePrivate(h, tc.status, nil)

		if diff := cmp.Diff(headers(tc.want), h); diff != "" {
			t.Errorf("%s (-want +got):\n%s", name, diff)
		}
	}
}

func FuzzMakePrivate(f *testing.F) {
	f.Add("public, max-age=60", `private="a, b"`)
	f.Add(`x="a\`, `", s-maxage=1`)
	f.Fuzz(func(t *testing.T, first, second string) {
		h := http.Header{"Cache-Control": {first, second}, "Surrogate-Control": {first, second}}
		cachecontrol.MakePrivate(h, http.StatusOK, nil)
		if got := h["Cache-Control"]; !strings.HasPrefix(got[0]+",", "private,") || cachecontrol.AllowsSharing(got) {
			t.Errorf("Cache-Control = %q, want it to start with private and allow no sharing", got)
		}

		again := h.Clone()
		cachecontrol.MakePrivate(again, http.StatusOK, nil)
		if diff := cmp.Diff(h, again); diff != "" {
			t.Errorf("a second MakePrivate changed the headers (-first +second):\n%s", diff)
		}
	})
}
