// Package traffic counts each route's recent requests for the console. Every proxy keeps a History per route
// in memory, and a Reader on a control node adds them up on demand
// (docs/decisions/0120-proxies-keep-a-day-of-traffic-counts.md).
//
// A History has a fixed size. Nothing is stored on disk, and nothing is sent until a control node asks. An
// interval is complete only if every proxy that belonged to the mesh at that time has reported all of it.
//
// Package node/proxy decides which requests are counted, and with which Result.
//
// A route takes at most 19 KiB on each proxy that has served it.
package traffic

import (
	"math"
	"math/bits"
	"sync"
	"time"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Result classifies a completed request.
type Result int

// A request has exactly one result.
const (
	Served      Result = iota
	Failed             // a 5xx response from the proxy or the application, or a failed gateway login
	Refused            // refused by the proxy for any reason except the rate limit
	RateLimited        // refused by the route's rate limit
	numResults
)

// NoLatency is the latency of a request whose duration says nothing about the application, such as a stream.
const NoLatency time.Duration = -1

// latencyBuckets is the number of histogram buckets. Bucket i ends at 2^(i/2) ms, and the last bucket is
// unbounded.
const latencyBuckets = 34

func bucketOf(latency time.Duration) int {
	micros := uint64(min(latency, time.Hour).Microseconds())
	return min(bits.Len64(micros*micros/1e6), latencyBuckets-1)
}

func bucketStart(i int) float64 {
	if i == 0 {
		return 0
	}
	return math.Exp2(float64(i-1)/2) * float64(time.Millisecond)
}

const (
	hourIntervals = 60
	dayIntervals  = 48
	// spareSlots is the number of extra slots in each ring. They keep the oldest interval available to a
	// control node whose clock is slightly behind.
	spareSlots = 2
)

// Window is the last hour or day, divided into intervals. The last interval contains Until.
type Window struct {
	Until time.Time
	Day   bool
}

// Intervals returns the number of intervals.
func (w Window) Intervals() int {
	if w.Day {
		return dayIntervals
	}
	return hourIntervals
}

// Step returns the length of an interval.
func (w Window) Step() time.Duration {
	if w.Day {
		return 24 * time.Hour / dayIntervals
	}
	return time.Hour / hourIntervals
}

// Start returns when interval i begins. Interval 0 is the oldest.
func (w Window) Start(i int) time.Time {
	return w.Until.Truncate(w.Step()).Add(time.Duration(i+1-w.Intervals()) * w.Step())
}

// History counts the requests of one route on one proxy. It is safe for concurrent use.
type History struct {
	Since time.Time // when counting began; never changes

	mu    sync.Mutex
	rings *rings // nil until the first request
}

type rings struct {
	hour [hourIntervals + spareSlots]slot
	day  [dayIntervals + spareSlots]slot
}

type slot struct {
	interval uint32 // counted from the Unix epoch
	results  [numResults]uint32
	relayed  uint32 // the number of results whose requests are counted by another proxy
	latency  [latencyBuckets]uint32
}

// find returns the slot and interval number for a time. The slot may still hold a different interval.
func (r *rings) find(at time.Time, day bool) (*slot, uint32) {
	if day {
		interval := uint32(at.Unix() / (24 * 3600 / dayIntervals))
		return &r.day[interval%uint32(len(r.day))], interval
	}

	interval := uint32(at.Unix() / (3600 / hourIntervals))
	return &r.hour[interval%uint32(len(r.hour))], interval
}

// Add counts a request that has just completed. Only the first call allocates.
func (h *History) Add(now time.Time, result Result, latency time.Duration) {
	h.add(now, result, latency, 0)
}

// AddResult counts an error or a refusal without counting a request, because another proxy counts that
// request as Served.
func (h *History) AddResult(now time.Time, result Result) { h.add(now, result, NoLatency, 1) }

func (h *History) add(now time.Time, result Result, latency time.Duration, relayed uint32) {
	h.mu.Lock()
	defer h.mu.Unlock()

	if h.rings == nil {
		h.rings = new(rings)
	}

	for _, day := range [...]bool{false, true} {
		s, interval := h.rings.find(now, day)
		if s.interval != interval {
			*s = slot{interval: interval}
		}

		s.results[result]++
		s.relayed += relayed
		if latency >= 0 {
			s.latency[bucketOf(latency)]++
		}
	}
}

// each calls visit for each interval that had requests. It works on a copy, so that it does not block
// requests.
func (h *History) each(w Window, visit func(i int, s *slot)) {
	h.mu.Lock()
	if h.rings == nil {
		h.mu.Unlock()
		return
	}
	snapshot := *h.rings
	h.mu.Unlock()

	for i := range w.Intervals() {
		if s, interval := snapshot.find(w.Start(i), w.Day); s.interval == interval {
			visit(i, s)
		}
	}
}

func (s *slot) addTo(m *iapmeshv1.TrafficCounts) {
	for _, n := range s.results {
		m.Requests += uint64(n)
	}
	m.Requests -= uint64(s.relayed)
	m.Errors += uint64(s.results[Failed])
	m.Refused += uint64(s.results[Refused])
	m.RateLimited += uint64(s.results[RateLimited])

	if m.Latency == nil {
		m.Latency = make([]uint64, latencyBuckets)
	}
	for i, n := range s.latency {
		m.Latency[i] += uint64(n)
	}
}

// Counts is a sum over intervals or proxies. For the whole mesh, Requests includes the other three counts. A
// single region can have more errors than requests: see History.AddResult.
type Counts struct {
	Requests, Errors, Refused, RateLimited uint64

	latency [latencyBuckets]uint64
}

// maxCount limits each number that a proxy reports, so that sums cannot overflow.
const maxCount = 1 << 36

func (c *Counts) add(m *iapmeshv1.TrafficCounts) {
	c.Requests += min(m.Requests, maxCount)
	c.Errors += min(m.Errors, maxCount)
	c.Refused += min(m.Refused, maxCount)
	c.RateLimited += min(m.RateLimited, maxCount)

	for i, n := range m.Latency[:min(len(m.Latency), latencyBuckets)] {
		c.latency[i] += min(n, maxCount)
	}
}

// Latency estimates a quantile, such as 0.95, by interpolating within its histogram bucket. It returns zero
// if no request was timed.
func (c *Counts) Latency(quantile float64) time.Duration {
	var timed uint64
	for _, n := range c.latency {
		timed += n
	}

	rank := quantile * float64(timed)
	for i, n := range c.latency {
		if n > 0 && rank <= float64(n) {
			low, high := bucketStart(i), bucketStart(min(i+1, latencyBuckets-1))
			return time.Duration(low + (high-low)*rank/float64(n))
		}
		rank -= float64(n)
	}
	return 0
}
