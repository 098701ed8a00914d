package cookies_test

import (
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/signin/cookies"
)

// followUpRequest returns a request that carries the cookies that a response has set.
func followUpRequest(t *testing.T, w *httptest.ResponseRecorder, path string) *http.Request {
	r := httptest.NewRequestWithContext(t.Context(), http.MethodGet, path, nil)
	for _, line := range w.Header()["Set-Cookie"] {
		c, err := http.ParseSetCookie(line)
		if err != nil || len(line) > 4096 {
			t.Fatalf("Set-Cookie line of %d bytes (parse error %v), want a valid cookie of at most 4096 bytes", len(line), err)
		}
		r.AddCookie(c)
	}
	return r
}

func TestLongCookieRoundTripsUpToSizeLimit(t *testing.T) {
	t.Parallel()
	c := cookies.Long{Name: "a", Path: "/"}
	for size, fits := range map[int]bool{1: true, 3799: true, 3800: true, 7600: true, 11399: true, 11400: false} {
		w, value := httptest.NewRecorder(), strings.Repeat("2", size)
		if c.Write(w, value, time.Hour) != fits || (c.Read(followUpRequest(t, w, "/")) == value) != fits {
			t.Errorf("value of %d bytes: Write's result or the round trip is wrong, want both to report fits = %v", size, fits)
		}
	}
}

func FuzzKeptAddress(f *testing.F) {
	noise := make([]byte, cookies.MaxAddress) // random bytes cannot be compressed
	_, _ = rand.NewChaCha8([32]byte{}).Read(noise)
	f.Add(string(noise), "1AAAA")
	f.Add("/a?b", "3")

	f.Fuzz(func(t *testing.T, address, planted string) {
		address = address[:min(len(address), cookies.MaxAddress)]
		w := httptest.NewRecorder()
		r := followUpRequest(t, w, cookies.KeepAddress(w, "/return/", address))
		if got := cookies.KeptAddress(r); got != address {
			t.Errorf("an address of %d bytes came back as a different one of %d bytes", len(address), len(got))
		}

		r.Header.Set("Cookie", r.Cookies()[0].Name+"="+planted)
		if got := cookies.KeptAddress(r); got != "" && got != address {
			t.Errorf("KeptAddress with a planted cookie = %q, want the original address or none", got)
		}
	})
}
