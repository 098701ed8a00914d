package idpclient_test

import (
	"errors"
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/internal/idpclient"
)

func TestRefreshReportsRateLimitsAndKeepsRotatedToken(t *testing.T) {
	t.Parallel()
	const notLimited = -1
	for name, tc := range map[string]struct {
		path   string
		status int
		header string
		want   time.Duration
		token  string
	}{
		"seconds":     {"/token", 429, "7", 7 * time.Second, ""},
		"date":        {"/token", 429, "Mon, 01 Jan 2001 00:02:00 GMT", 2 * time.Minute, ""},
		"past date":   {"/token", 429, "Sat, 01 Jan 2000 00:00:00 GMT", time.Second, ""},
		"absent":      {"/token", 429, "", 0, ""},
		"negative":    {"/token", 429, "-5", 0, ""},
		"absurd":      {"/token", 429, "99999999999999999999999", 24 * time.Hour, ""},
		"503":         {"/token", 503, "7", 7 * time.Second, ""},
		"503, absent": {"/token", 503, "", notLimited, ""},
		"userinfo":    {"/userinfo", 429, "7", 7 * time.Second, "next"},
		"403":         {"/userinfo", 403, "7", 7 * time.Second, "next"},
		"504":         {"/userinfo", 504, "", notLimited, "next"},
		"keys":        {"/keys", 500, "", notLimited, "next"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			client, _, view := classProvider{intercept: func(w http.ResponseWriter, r *http.Request) bool {
				if r.URL.Path == tc.path {
					w.Header().Set("Date", "Mon, 01 Jan 2001 00:00:00 GMT")
					w.Header().Set("Retry-After", tc.header)
					refuse(w, tc.status, "invalid_grant", "")
				}
				return r.URL.Path == tc.path
			}}.start(t)

			answer, err := client.Refresh(t.Context(), view, "sso/ana", "first")
			got := time.Duration(notLimited)
			if limit, ok := errors.AsType[*idpclient.RateLimitError](err); ok {
				got = limit.RetryAfter()
			}
			if !fault.Is(err, fault.Unavailable) || got != tc.want || answer.RefreshToken != tc.token {
				t.Errorf("retry after %v, token %q: %v", got, answer.RefreshToken, err)
			}
		})
	}
}

func TestExhaustedQuotaAtGitHubIsARateLimit(t *testing.T) {
	t.Parallel()
	for remaining, want := range map[string]bool{"0": true, "4999": false} {
		client, _, view := classProvider{intercept: func(w http.ResponseWriter, r *http.Request) bool {
			if r.URL.Path == "/userinfo" {
				w.Header().Set("X-Ratelimit-Remaining", remaining)
				w.WriteHeader(http.StatusForbidden)
			}
			return r.URL.Path == "/userinfo"
		}}.start(t)

		_, err := client.Refresh(t.Context(), view, "sso/ana", "first")

		if _, limited := errors.AsType[*idpclient.RateLimitError](err); limited != want {
			t.Errorf("403 with %s requests remaining: %v", remaining, err)
		}
	}
}

func TestSignInRetriesAfterRateLimit(t *testing.T) {
	t.Parallel()
	var calls atomic.Int64
	client, p, view := classProvider{intercept: func(w http.ResponseWriter, r *http.Request) bool {
		limited := r.FormValue("code") == "code" && calls.Add(1) == 1
		if limited {
			w.WriteHeader(http.StatusTooManyRequests)
		}
		return limited
	}}.start(t)

	_, err := client.Exchange(t.Context(), view, p, idpclient.Attempt{Verifier: "v"}, "code")
	if err != nil || calls.Load() != 2 {
		t.Errorf("%d calls: %v", calls.Load(), err)
	}
}

func FuzzRetryAfter(f *testing.F) {
	for _, seed := range []string{"", "0", "4294967296", "Fri, 31 Dec 9999 23:59:59 GMT"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, value string) {
		if got := idpclient.ParseRetryAfter(value); got != 0 && (got < time.Second || got > 24*time.Hour) {
			t.Errorf("%q: %v", value, got)
		}
	})
}
