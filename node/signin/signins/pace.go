package signins

import (
	"cmp"
	"errors"
	"math"
	"time"
)

// Proxies send new sign-ins straight to the provider. The leader gives these sign-ins priority by keeping its
// own calls below the provider's capacity (concurrencyLimit) and below its rate limit (pacer).
//
// This has two limitations. Two users who take turns hitting a per-user rate limit can delay everyone's
// checks. And the leader discovers a rate limit only by reaching it, so sign-ins can fail until the
// provider's rate limit window ends.

const (
	minCallsAtOnce = 32
	maxCallsAtOnce = 512
	maxAddedDelay  = time.Second // maximum latency that our concurrent calls may add at the provider
)

// concurrencyLimit grows while calls are waiting, and shrinks when more calls only make the provider slower.
type concurrencyLimit struct {
	extra    int           // number of calls allowed above minCallsAtOnce
	baseline time.Duration // latency of the last call made under low concurrency
}

func (l *concurrencyLimit) value() int { return minCallsAtOnce + l.extra }

func (l *concurrencyLimit) shrink() { l.extra = max(l.extra-1, 0) }

func (l *concurrencyLimit) answered(elapsed time.Duration, contended, backlog bool) {
	if !contended {
		l.baseline = elapsed
	}

	switch {
	case elapsed > l.baseline+maxAddedDelay:
		l.shrink()
	case backlog && elapsed <= l.baseline+maxAddedDelay/4:
		l.extra = min(l.extra+3, maxCallsAtOnce-minCallsAtOnce)
	}
}

const (
	defaultRetryAfter = 10 * time.Second
	maxRetryAfter     = 10 * time.Minute // capped because disabled accounts go unnoticed during a pause

	// The provider's limit is estimated from the calls that it has accepted within rateWindow, if there are at
	// least minSamples.
	rateWindow = time.Minute
	minSamples = 20

	// After a pause, the call rate doubles at one of these intervals: slowDoubling if it starts from half of
	// the estimated limit, or fastDoubling if it starts from probeRate.
	slowDoubling = 5 * time.Minute
	fastDoubling = 5 * time.Second
	probeRate    = 2    // calls per second
	unpacedRate  = 1000 // calls per second at which pacing stops
)

// rateLimitError is implemented by Provider errors that report a rate limit.
type rateLimitError interface {
	error
	RetryAfter() time.Duration // 0 if the provider gave no delay
}

// retryAfter reports whether err is due to a rate limit, and how long to pause.
func retryAfter(err error) (time.Duration, bool) {
	limit, ok := errors.AsType[rateLimitError](err)
	if !ok {
		return 0, false
	}
	return min(cmp.Or(limit.RetryAfter(), defaultRetryAfter), maxRetryAfter), true
}

// pacer pauses calls when a provider hits its rate limit, and then resumes them gradually. The zero value
// does not delay any calls.
type pacer struct {
	recent []time.Time // when calls were accepted, oldest first

	pausedBy    string        // the user whose check caused the last pause
	resumeAt    time.Time     // when the last pause ends; zero if calls are not paced
	startRate   float64       // calls per second at resumeAt; 0 until the first call after the pause
	doubling    time.Duration // slowDoubling or fastDoubling
	clearWithin time.Duration // the rate is always high enough to clear the backlog in this time
	next        time.Time     // when the next call may start
}

func (p *pacer) active() bool { return !p.resumeAt.IsZero() }

func (p *pacer) accepted(now time.Time) {
	p.dropOldSamples(now)
	p.recent = append(p.recent, now)
}

func (p *pacer) dropOldSamples(now time.Time) {
	for len(p.recent) > 0 && now.Sub(p.recent[0]) > rateWindow {
		p.recent = p.recent[1:]
	}
}

// rejected starts or extends a pause. Some providers have per-user limits, so the same user cannot cause two
// pauses in a row. Otherwise one user could keep the leader from detecting other users' disabled accounts.
func (p *pacer) rejected(now time.Time, subject string, pause, offline time.Duration) {
	until := now.Add(pause)
	if subject == p.pausedBy || until.Before(p.resumeAt) {
		return
	}

	p.dropOldSamples(now)
	p.pausedBy, p.resumeAt, p.next, p.startRate = subject, until, until, 0
	p.clearWithin = max(offline/2, rateWindow)
}

// reserve returns how long the next call has to wait. If it returns 0, the call is counted as started.
func (p *pacer) reserve(now time.Time, backlog int) time.Duration {
	switch {
	case !p.active():
		return 0
	case now.Before(p.next):
		return p.next.Sub(now)
	case p.startRate == 0:
		p.resume()
	}

	rate := p.startRate * math.Exp2(float64(now.Sub(p.resumeAt))/float64(p.doubling))
	if rate >= unpacedRate {
		p.resumeAt = time.Time{}
		return 0
	}

	rate = max(rate, float64(backlog)/p.clearWithin.Seconds())
	p.next = now.Add(time.Duration(float64(time.Second) / rate))
	return 0
}

// resume chooses the call rate after a pause. It leaves half of the provider's rate limit for new sign-ins.
func (p *pacer) resume() {
	p.startRate, p.doubling = probeRate, fastDoubling
	if len(p.recent) >= minSamples {
		span := max(p.resumeAt.Sub(p.recent[0]), time.Second)
		p.startRate, p.doubling = float64(len(p.recent))/span.Seconds()/2, slowDoubling
	}
	p.recent = nil
}
