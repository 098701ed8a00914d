package bench_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/node/resource"
)

const (
	endless      = 1 << 40 // a transfer size, in bytes, that never completes
	blockedAfter = 20      // a call counts as blocked after this many round trips
)

// distanceClient measures one workload on one path. All of its waits are measured in round trips.
type distanceClient struct {
	lab      *distanceLab
	scenario distanceScenario
	path     string

	timed *distanceUser // makes the requests whose latency is measured
	cpu   machineCPU    // reading taken at the end of the warm-up
	load  sync.WaitGroup
	abort context.CancelCauseFunc
}

func (l *distanceLab) client(s distanceScenario, path string) *distanceClient {
	return &distanceClient{lab: l, scenario: s, path: path}
}

func (c *distanceClient) measure(ctx context.Context, row distanceRow) distanceCell {
	ctx, cancel := context.WithTimeout(ctx, time.Minute+300*c.scenario.rtt)
	defer c.load.Wait()
	defer cancel()
	ctx, c.abort = context.WithCancelCause(ctx)

	c.timed = c.user(0)
	defer c.timed.close()

	values, err := row.run(c, ctx)
	return distanceCell{values: values, busy: readMachineCPU().busySince(c.cpu),
		err: cmp.Or(context.Cause(ctx), err, checkTCPMemory())}
}

// background runs a transfer for each of n users until the row ends. A transfer that ends earlier fails the row.
func (c *distanceClient) background(ctx context.Context, n int, transfer func(*distanceUser) error) {
	for i := range n {
		u := c.user(1 + i%(distanceUsers-1))
		context.AfterFunc(ctx, u.close)
		c.load.Go(func() { c.abort(cmp.Or(transfer(u), errors.New("a transfer ended early"))) })
	}
}

func (c *distanceClient) wait(ctx context.Context, trips float64) {
	select {
	case <-ctx.Done():
	case <-time.After(time.Duration(trips * float64(c.scenario.rtt))):
	}
}

func (c *distanceClient) trips(d time.Duration) float64 { return float64(d) / float64(c.scenario.rtt) }

// series describes how an operation is repeated.
type series struct {
	warmUps, tries int
	pause          float64 // round trips before each try
}

// latency returns the median duration of an operation, in round trips.
func (c *distanceClient) latency(ctx context.Context, s series, try func() (time.Duration, error)) ([]float64, error) {
	for range s.warmUps {
		if _, err := try(); err != nil {
			return nil, err
		}
	}

	c.cpu = readMachineCPU()
	var all []float64
	for range s.tries {
		c.wait(ctx, s.pause)
		took, err := try()
		if err != nil {
			return nil, err
		}
		all = append(all, c.trips(took))
	}
	return []float64{harness.Median(all)}, nil
}

func stopwatch(f func() error) func() (time.Duration, error) {
	return func() (time.Duration, error) {
		start := time.Now()
		err := f()
		return time.Since(start), err
	}
}

// throughput returns how fast a byte count grows after slow start, in MB per round trip. It calls warm when the
// warm-up ends. Data arrives in one burst per round trip, so the difference between two readings would depend on
// their phase. The result is instead the slope of a least-squares line through many readings.
func (c *distanceClient) throughput(ctx context.Context, count *atomic.Int64, warm func()) (float64, error) {
	warmUp, length := 18.0, 16.0
	if c.scenario.slow() {
		warmUp, length = 50, 80
	}
	c.wait(ctx, warmUp)
	c.cpu = readMachineCPU()
	warm()

	var n, sumX, sumY, sumXX, sumXY float64
	start, before := time.Now(), count.Load()
	for x := 0.0; x < length && ctx.Err() == nil; x = c.trips(time.Since(start)) {
		y := float64(count.Load()-before) / 1e6
		n, sumX, sumY, sumXX, sumXY = n+1, sumX+x, sumY+y, sumXX+x*x, sumXY+x*y
		c.wait(ctx, 0.1)
	}

	if sumY == 0 {
		return 0, errors.New("no data arrived")
	}
	return (n*sumXY - sumX*sumY) / (n*sumXX - sumX*sumX), nil
}

func (c *distanceClient) smallRequests(ctx context.Context) ([]float64, error) {
	return c.latency(ctx, series{warmUps: 1, tries: 9}, stopwatch(func() error { return c.timed.get(ctx, 100, nil) }))
}

func (c *distanceClient) chunkedPosts(ctx context.Context) ([]float64, error) {
	return c.latency(ctx, series{warmUps: 2, tries: 5}, stopwatch(func() error { return c.timed.post(ctx, 1e6) }))
}

func (c *distanceClient) requestsAfterPause(ctx context.Context) ([]float64, error) {
	return c.latency(ctx, series{warmUps: 3, tries: 3, pause: 20},
		stopwatch(func() error { return c.timed.get(ctx, 1e6, nil) }))
}

func (c *distanceClient) webSockets(ctx context.Context) ([]float64, error) {
	return c.openings(ctx, "/websocket")
}

func (c *distanceClient) tunnels(ctx context.Context) ([]float64, error) {
	return c.openings(ctx, fmt.Sprint(resource.TunnelPrefix, echoPort))
}

func (c *distanceClient) openings(ctx context.Context, path string) ([]float64, error) {
	return c.latency(ctx, series{warmUps: 1, tries: 5, pause: 1},
		func() (time.Duration, error) { return c.timed.open(ctx, path) })
}

func (c *distanceClient) oneDownload(ctx context.Context) ([]float64, error) {
	var received atomic.Int64
	c.background(ctx, 1, func(u *distanceUser) error { return u.get(ctx, endless, &received) })

	rate, err := c.throughput(ctx, &received, func() {})
	return []float64{rate}, err
}

// eightDownloads returns the total throughput, and the latency of a ninth user's small requests meanwhile.
func (c *distanceClient) eightDownloads(ctx context.Context) ([]float64, error) {
	small := stopwatch(func() error { return c.timed.get(ctx, 100, nil) })
	if _, err := small(); err != nil {
		return nil, err
	}

	var received atomic.Int64
	c.background(ctx, 8, func(u *distanceUser) error { return u.get(ctx, endless, &received) })

	var (
		requests   sync.WaitGroup
		latency    []float64
		latencyErr error
	)
	rate, err := c.throughput(ctx, &received, func() {
		requests.Go(func() { latency, latencyErr = c.latency(ctx, series{tries: 7, pause: 0.3}, small) })
	})
	requests.Wait()
	return append([]float64{rate}, latency...), cmp.Or(err, latencyErr)
}

func (c *distanceClient) upload(ctx context.Context) ([]float64, error) {
	c.background(ctx, 1, func(u *distanceUser) error { return u.post(ctx, endless) })

	rate, err := c.throughput(ctx, &c.lab.app.uploaded, func() {})
	return []float64{rate}, err
}

// callsDuringStall measures gRPC calls after ten streams have filled every buffer on the way to another route's
// application, which reads nothing. The result is infinite if a call is blocked.
func (c *distanceClient) callsDuringStall(ctx context.Context) ([]float64, error) {
	if err := c.timed.call(ctx); err != nil {
		return nil, err
	}

	const streams = 10
	var sent atomic.Int64
	arrived := c.lab.app.stalled.Load() + streams
	c.background(ctx, streams, func(u *distanceUser) error {
		return u.send(ctx, "/stalled/Send", &pattern{block: u.block, count: &sent}, io.Discard)
	})
	for last := int64(-1); ctx.Err() == nil && (last < sent.Load() || c.lab.app.stalled.Load() < arrived); {
		last = sent.Load()
		c.wait(ctx, 6)
	}

	latency, err := c.latency(ctx, series{tries: 5}, stopwatch(func() error {
		ctx, cancel := context.WithTimeout(ctx, blockedAfter*c.scenario.rtt)
		defer cancel()
		return c.timed.call(ctx)
	}))
	if errors.Is(err, context.DeadlineExceeded) {
		return []float64{math.Inf(1)}, nil
	}
	return latency, err
}
