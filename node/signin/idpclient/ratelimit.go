package idpclient

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"strconv"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/internal/wait"
)

const (
	// refreshFor is the timeout for each request of a refresh. It is long because the provider may already have
	// rotated the token, and no user is waiting for the response.
	refreshFor = time.Minute

	// A sign-in retries rate-limited requests up to signInRetries times, and waits at most signInWait in total.
	signInRetries = 3
	signInWait    = 10 * time.Second

	longestRetryAfter = 24 * time.Hour

	// longestReset is the longest plausible time until a rate limit resets. A larger value means that the
	// header uses another unit or a clock is wrong.
	longestReset = 10 * time.Minute
)

var errGatewayTimeout = errors.New("a request has timed out at its gateway (status 504)")

// RateLimitError means that a provider responded with 429, or with another status and rate limit headers.
type RateLimitError struct {
	status int
	delay  time.Duration
}

func (e *RateLimitError) Error() string {
	return fmt.Sprintf("it is rate limiting requests (status %d)", e.status)
}

// RetryAfter returns the delay that the provider requested, or 0 if it specified none.
func (e *RateLimitError) RetryAfter() time.Duration { return e.delay }

// rateLimitOf returns a RateLimitError if a response's status and headers indicate rate limiting, and
// otherwise nil.
func rateLimitOf(r *http.Response, now time.Time, github bool) *RateLimitError {
	delay := parseRetryAfter(r.Header, now)
	limited := false
	switch r.StatusCode {
	case http.StatusTooManyRequests:
		limited = true
		// GitHub's reset time concerns one user's hourly quota, and must not pause the checks of all users.
		if delay == 0 && !github {
			delay = parseReset(r.Header, now)
		}
	case http.StatusServiceUnavailable:
		limited = delay > 0
	case http.StatusForbidden: // https://docs.github.com/rest/using-the-rest-api/rate-limits-for-the-rest-api
		limited = delay > 0 || r.Header.Get("X-Ratelimit-Remaining") == "0"
	}

	if !limited {
		return nil
	}
	return &RateLimitError{r.StatusCode, delay}
}

// parseRetryAfter parses the Retry-After header as seconds or a date (RFC 9110 §10.2.3). It returns 0 for a
// missing or malformed header, and otherwise a delay between one second and longestRetryAfter.
func parseRetryAfter(h http.Header, now time.Time) time.Duration {
	value := h.Get("Retry-After")
	seconds, err := strconv.ParseUint(value, 10, 32)
	delay := time.Duration(seconds) * time.Second

	if err != nil && !errors.Is(err, strconv.ErrRange) {
		until, err := http.ParseTime(value)
		if err != nil {
			return 0
		}
		delay = until.Sub(providerTime(h, now))
	}
	return min(max(delay, time.Second), longestRetryAfter)
}

// parseReset returns the time until a rate limit resets, or 0 if the headers contain no plausible time. Okta
// (X-Rate-Limit-Reset) and Auth0 (X-RateLimit-Reset) send a Unix time in seconds, even in responses that are
// not rate-limited.
func parseReset(h http.Header, now time.Time) time.Duration {
	// A limit of 0 indicates Okta's concurrency limit, which clears as soon as another request finishes
	// (https://developer.okta.com/docs/reference/rl-best-practices/).
	if h.Get("X-Rate-Limit-Limit") == "0" {
		return 0
	}

	seconds, err := strconv.ParseInt(cmp.Or(h.Get("X-Rate-Limit-Reset"), h.Get("X-Ratelimit-Reset")), 10, 40)
	delay := time.Unix(seconds, 0).Sub(providerTime(h, now))
	if err != nil || delay < -time.Second || delay > longestReset {
		return 0
	}
	return max(delay, time.Second)
}

// providerTime returns the time of a response by the provider's clock, which may differ from ours.
func providerTime(h http.Header, now time.Time) time.Time {
	if date, err := http.ParseTime(h.Get("Date")); err == nil {
		return date
	}
	return now
}

// overloadWatch is an http.RoundTripper for the requests of one sign-in or refresh. It detects rate limiting
// and timeouts at any of the provider's endpoints.
type overloadWatch struct {
	client *http.Client // each attempt gets this client's full timeout
	now    func() time.Time
	github bool // set by attach

	mu      sync.Mutex
	retries int           // remaining retries for rate-limited requests
	waited  time.Duration // total time spent waiting to retry
	limited *RateLimitError
	timeout error
}

// attach returns a copy of a provider whose requests go through w.
func (w *overloadWatch) attach(p *Provider) *Provider {
	w.github = p.github != ""
	watched := *p
	watched.HTTP = &http.Client{
		Transport: w, CheckRedirect: w.client.CheckRedirect,
		Timeout: w.client.Timeout + signInWait, // also limits the total time for paging through groups
	}
	return &watched
}

// RoundTrip implements http.RoundTripper. A rate-limited request was not processed, so it can be repeated.
func (w *overloadWatch) RoundTrip(r *http.Request) (*http.Response, error) {
	for {
		response, err := w.client.Do(r)
		if err != nil {
			err = fetch.WithoutAddress(err)
			w.noteError(err)
			return nil, err
		}

		delay, retry := w.noteResponse(response)
		if !retry {
			return response, nil
		}
		_, _ = io.Copy(io.Discard, response.Body) // drain to reuse the connection; the client limits the size
		response.Body.Close()
		if err := wait.Sleep(r.Context(), delay); err != nil {
			return nil, err
		}

		if r.GetBody != nil {
			r = r.Clone(r.Context())
			if r.Body, err = r.GetBody(); err != nil {
				return nil, err
			}
		}
	}
}

func (w *overloadWatch) noteError(err error) {
	if failed, ok := errors.AsType[net.Error](err); ok && failed.Timeout() {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.timeout = err
	}
}

// noteResponse records any rate limit or gateway timeout in a response, and reports whether and when to
// retry.
func (w *overloadWatch) noteResponse(r *http.Response) (delay time.Duration, retry bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if r.StatusCode == http.StatusGatewayTimeout {
		w.timeout = errGatewayTimeout
	}

	limit := rateLimitOf(r, w.now(), w.github)
	if limit == nil {
		return 0, false
	}

	delay = cmp.Or(limit.delay, time.Second)
	if w.retries == 0 || w.waited+delay > signInWait {
		w.limited = limit
		return 0, false
	}

	w.retries--
	w.waited += delay
	return delay + rand.N(time.Second/4), true //nolint:gosec // jitter
}

// overload returns the rate limit and timeout errors that the requests encountered. Either may be nil.
func (w *overloadWatch) overload() (limited *RateLimitError, timeout error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.limited, w.timeout
}
