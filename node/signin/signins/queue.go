package signins

import (
	"container/heap"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
)

const (
	maxQueued = 500_000     // maximum number of queued calls per provider
	warnFor   = time.Minute // how long the status warning remains after the last delay
)

var (
	errStopping  = fault.New(fault.Unavailable, "this node is shutting down")
	errQueueFull = providerError{
		fault.New(fault.Unavailable, "too many calls are waiting for the identity provider")}
)

// job is a queued call to a provider. It has no deadline and no goroutine until it starts.
type job struct {
	since time.Time // the job with the earliest time starts first
	// run makes the call. contended is true if it competes with more than minCallsAtOnce calls.
	run func(contended bool)
}

// jobHeap implements heap.Interface.
type jobHeap []job

func (h jobHeap) Len() int           { return len(h) }
func (h jobHeap) Less(i, j int) bool { return h[i].since.Before(h[j].since) }
func (h jobHeap) Swap(i, j int)      { h[i], h[j] = h[j], h[i] }
func (h *jobHeap) Push(j any)        { *h = append(*h, j.(job)) }

func (h *jobHeap) Pop() any {
	last := len(*h) - 1
	j := (*h)[last]
	(*h)[last] = job{}
	*h = (*h)[:last]
	return j
}

// queue starts the calls to one provider as fast as its concurrency limit and its pacer allow.
// See docs/decisions/0103.
type queue struct {
	now   func() time.Time
	calls *sync.WaitGroup

	mu        sync.Mutex
	waiting   jobHeap
	running   int
	limit     concurrencyLimit
	pacer     pacer
	timer     *time.Timer // fires when the pacer allows the next call
	delayedAt time.Time   // when a renewal last stopped waiting for its check
	closed    bool
}

// queueOf returns the queue of a provider. The caller holds s.mu.
func (s *SignIns) queueOf(provider string) *queue {
	if s.queues[provider] == nil {
		s.queues[provider] = &queue{now: s.cfg.Now, calls: &s.calls, closed: s.stopping}
	}
	return s.queues[provider]
}

// drain drops the queued calls, and waits up to drainFor for running calls to finish and store their results.
func (s *SignIns) drain() {
	s.mu.Lock()
	s.stopping = true
	for _, q := range s.queues {
		q.close()
	}
	s.mu.Unlock()

	defer s.abortCalls()
	defer time.AfterFunc(drainFor, s.abortCalls).Stop()
	s.calls.Wait()
}

func (q *queue) add(j job) error {
	q.mu.Lock()
	defer q.mu.Unlock()

	switch {
	case q.closed:
		return errStopping
	case len(q.waiting) >= maxQueued:
		return errQueueFull
	}

	heap.Push(&q.waiting, j)
	q.dispatch()
	return nil
}

func (q *queue) close() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.closed, q.waiting = true, nil
}

// dispatch starts all jobs that may start now. The caller holds q.mu.
func (q *queue) dispatch() {
	for len(q.waiting) > 0 && q.running < q.limit.value() {
		if delay := q.pacer.reserve(q.now(), len(q.waiting)); delay > 0 {
			q.dispatchAfter(delay)
			return
		}

		q.running++
		j, contended := heap.Pop(&q.waiting).(job), q.running > minCallsAtOnce
		q.calls.Go(func() {
			j.run(contended)

			q.mu.Lock()
			defer q.mu.Unlock()
			q.running--
			q.dispatch()
		})
	}

	if q.running == 0 {
		q.limit = concurrencyLimit{} // the next burst starts slowly again
	}
}

func (q *queue) dispatchAfter(delay time.Duration) {
	if q.timer != nil {
		q.timer.Reset(delay)
		return
	}
	q.timer = time.AfterFunc(delay, func() {
		q.mu.Lock()
		defer q.mu.Unlock()
		q.dispatch()
	})
}

// callResult is the outcome of a check, which the queue uses to adjust its limits.
type callResult struct {
	subject string
	err     error
	took    time.Duration
	crowded bool
	offline time.Duration // the provider's session.offline
}

// observe adapts the concurrency and the rate of calls to the result of a check.
func (q *queue) observe(r callResult) {
	q.mu.Lock()
	defer q.mu.Unlock()

	switch delay, limited := retryAfter(r.err); {
	case limited:
		q.pacer.rejected(q.now(), r.subject, delay, r.offline)
	case r.err == nil, fault.Is(r.err, fault.Unauthenticated):
		q.pacer.accepted(q.now())
		q.limit.answered(r.took, r.crowded, len(q.waiting) > 0)
	default:
		q.limit.shrink()
	}
}

// maxWait returns how long a renewal should wait for its check. It returns 0 if the provider has requested a
// pause that outlasts answerWithin.
func (q *queue) maxWait() time.Duration {
	q.mu.Lock()
	defer q.mu.Unlock()

	if q.pacer.resumeAt.Sub(q.now()) >= answerWithin {
		return 0
	}
	return answerWithin
}

func (q *queue) paused() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.now().Before(q.pacer.resumeAt)
}

func (q *queue) noteDelay() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.delayedAt = q.now()
}

// delay returns why checks are delayed and how many calls are pending. cause is empty if there is no delay.
func (q *queue) delay() (cause string, pending int) {
	q.mu.Lock()
	defer q.mu.Unlock()

	now := q.now()
	delayed := now.Sub(q.delayedAt) < warnFor
	switch {
	case now.Sub(q.pacer.resumeAt) < warnFor, delayed && q.pacer.active():
		cause = "is rate limiting the mesh"
	case delayed:
		cause = "is slow or not responding"
	}
	return cause, len(q.waiting) + q.running
}
