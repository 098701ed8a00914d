package idpclient_test

import (
	"errors"
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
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
				t.Errorf("retry after %v, refresh token %q, error %v; want %v, %q and Unavailable",
					got, answer.RefreshToken, err, tc.want, tc.token)
			}
		})
	}
}

func TestRefreshReportsErrorsThatAffectAllUsers(t *testing.T) {
	t.Parallel()
	type sharedError interface {
		error
		AffectsAllUsers() bool
	}

	for name, tc := range map[string]struct {
		status int
		code   string
		want   bool
	}{
		"deleted at Dex":      {500, "invalid_request", false},
		"wrong client secret": {401, "invalid_client", true},
		"bad gateway":         {502, "", true},
		"unavailable":         {503, "temporarily_unavailable", true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			client, _, view := classProvider{intercept: func(w http.ResponseWriter, r *http.Request) bool {
				if r.URL.Path == "/token" {
					refuse(w, tc.status, tc.code, "")
				}
				return r.URL.Path == "/token"
			}}.start(t)

			_, err := client.Refresh(t.Context(), view, "sso/ana", "first")
			shared, ok := errors.AsType[sharedError](err)
			if got := ok && shared.AffectsAllUsers(); got != tc.want || !fault.Is(err, fault.Unavailable) {
				t.Errorf("AffectsAllUsers = %v, want %v; error = %v, want Unavailable", got, tc.want, err)
			}
		})
	}
}

func TestRetryDelayIsDerivedFromRateLimitResetHeaders(t *testing.T) {
	t.Parallel()
	const okta, auth0, notLimited = "X-Rate-Limit-Reset", "X-Ratelimit-Reset", -1
	now, in40s := time.Unix(1700000000, 0), []string{"1700000040"}
	skewed := []string{now.Add(time.Hour).UTC().Format(http.TimeFormat)}

	for name, tc := range map[string]struct {
		status int
		header http.Header
		want   time.Duration
	}{
		"Okta":          {429, http.Header{okta: in40s}, 40 * time.Second},
		"Auth0":         {429, http.Header{auth0: in40s}, 40 * time.Second},
		"GitHub":        {429, http.Header{auth0: in40s}, 0},
		"clock skew":    {429, http.Header{okta: {"1700003640"}, "Date": skewed}, 40 * time.Second},
		"skew, no Date": {429, http.Header{okta: {"1700003640"}}, 0},
		"now":           {429, http.Header{okta: {"1700000000"}}, time.Second},
		"past":          {429, http.Header{okta: {"1699999000"}}, 0},
		"milliseconds":  {429, http.Header{okta: {"1700000040000"}}, 0},
		"overflow":      {429, http.Header{okta: {"9223372036854775807"}}, 0},
		"malformed":     {429, http.Header{okta: {"soon"}}, 0},
		"Retry-After":   {429, http.Header{okta: in40s, "Retry-After": {"7"}}, 7 * time.Second},
		"concurrency":   {429, http.Header{okta: in40s, "X-Rate-Limit-Limit": {"0"}}, 0},
		"blocked user":  {403, http.Header{auth0: in40s}, notLimited},
		"outage":        {503, http.Header{okta: in40s}, notLimited},
	} {
		got, response := time.Duration(notLimited), &http.Response{StatusCode: tc.status, Header: tc.header}
		if limit := idpclient.RateLimitOf(response, now, name == "GitHub"); limit != nil {
			got = limit.RetryAfter()
		}
		if got != tc.want {
			t.Errorf("%s: RetryAfter = %v, want %v", name, got, tc.want)
		}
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
			t.Errorf("403 with %s requests remaining: got error %v, want a RateLimitError: %v", remaining, err, want)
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
		t.Errorf("Exchange made %d token requests and returned %v, want 2 and no error", calls.Load(), err)
	}
}

func FuzzRetryAfter(f *testing.F) {
	for _, seed := range []string{"", "0", "4294967296", "Fri, 31 Dec 9999 23:59:59 GMT"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, value string) {
		if got := idpclient.ParseRetryAfter(value); got != 0 && (got < time.Second || got > 24*time.Hour) {
			t.Errorf("ParseRetryAfter(%q) = %v, want 0 or between 1s and 24h", value, got)
		}
	})
}
