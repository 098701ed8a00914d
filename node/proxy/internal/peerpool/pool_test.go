package peerpool_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/internal/peerpool"
)

var errUnreachable = errors.New("no route to host")

func TestWindowGrowsOnlyForFastDownloadsWithinBudget(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		budget, want int64
		pause        time.Duration
		stream       bool
	}{
		"fast client":   {budget: 100 * mib, want: 6 * mib},
		"little memory": {budget: 3 * mib, want: 3 * mib},
		"no memory":     {want: mib},
		"slow client":   {budget: 100 * mib, pause: 200 * time.Millisecond, want: mib},
		"stream":        {budget: 100 * mib, stream: true, want: mib},
	} {
		t.Run(name, func(t *testing.T) {
			withPeer(t, func(t *testing.T, p *peer) {
				p.budget = tc.budget
				r := p.request("/endless")
				if tc.stream {
					r = r.WithContext(context.WithValue(r.Context(), streamKey{}, true))
				}

				res := p.send("app", r)
				before := p.reserved.Load()
				for range 32 {
					p.read(res, mib/8)
					advance(tc.pause)
				}
				advance(time.Second)

				if unread := p.sent.Load() - 4*mib; unread > tc.want || unread < tc.want-mib/8 {
					t.Errorf("%d bytes are buffered for the stalled client, want about %d", unread, tc.want)
				}
				if got := p.reserved.Load() - before; got != tc.want-mib {
					t.Errorf("%d bytes are reserved, want %d", got, tc.want-mib)
				}
			})
		})
	}
}

// getConcurrently sends count GET requests at the same instant and returns the responses.
func (p *peer) getConcurrently(count int, path string) []*http.Response {
	responses := make([]*http.Response, count)
	var all sync.WaitGroup
	for i := range responses {
		all.Go(func() { responses[i] = p.get(path) })
	}
	all.Wait()
	return responses
}

func TestWindowGrowsForTheRightStreamOfASharedConnection(t *testing.T) {
	withPeer(t, func(t *testing.T, p *peer) {
		p.largeMesh = true
		p.warmUp()

		for _, res := range p.getConcurrently(3, "/endless") {
			p.read(res, 4*mib)
			advance(time.Second)

			began := time.Now()
			p.read(res, 5*mib)
			if took := time.Since(began); took > 0 {
				t.Errorf("reading data that fits into the flow-control window took %s, want no wait", took)
			}
			res.Body.Close()
		}
	})
}

func TestDownloadsGetTheirOwnConnections(t *testing.T) {
	t.Parallel()
	for name, prepare := range map[string]func(*peer){
		"as the first requests":          func(*peer) {},
		"after a small request":          (*peer).warmUp,
		"right after the first response": func(p *peer) { p.get("/").Body.Close() },
		"after pauses": func(p *peer) {
			for range 2 {
				p.warmUp()
				advance(7 * time.Minute)
			}
		},
		"beside idle streams": func(p *peer) {
			p.getConcurrently(40, "/idle")
			advance(5 * time.Second)
		},
		"repeated in a large mesh": func(p *peer) {
			p.largeMesh = true
			for _, res := range p.getConcurrently(8, "/endless") {
				p.read(res, mib)
				defer res.Body.Close()
			}
			advance(time.Second)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withPeer(t, func(t *testing.T, p *peer) {
				prepare(p)

				used := map[string]bool{}
				for _, res := range p.getConcurrently(8, "/endless") {
					p.read(res, mib/8)
					used[res.Header.Get("Conn")] = true
				}
				if len(used) != 8 {
					t.Errorf("8 downloads use %d connections, want 8", len(used))
				}

				advance(2 * p.rtt)
				for _, res := range p.getConcurrently(20, "/") {
					if used[res.Header.Get("Conn")] {
						t.Fatal("a small request shares a connection with a download, want a separate connection")
					}
				}
			})
		})
	}
}

func TestSmallRequestsDoNotWaitForExtraConnections(t *testing.T) {
	withPeer(t, func(t *testing.T, p *peer) {
		p.largeMesh = true
		p.warmUp()
		p.largeMesh = false // so that the next request starts opening extra connections

		began := time.Now()
		p.getConcurrently(60, "/")
		if took := time.Since(began); took != p.rtt {
			t.Errorf("60 concurrent small requests took %s, want one round trip (%v)", took, p.rtt)
		}
	})
}

func TestSmallRequestsAvoidAPausedDownload(t *testing.T) {
	withPeer(t, func(t *testing.T, p *peer) {
		download := p.get("/endless")
		p.read(download, mib/8)
		advance(10 * time.Second)

		if p.inOneRoundTrip("app", p.request("/")) == download.Header.Get("Conn") {
			t.Error("the small request shares the paused download's connection, want another connection")
		}
	})
}

func TestRepeatedTransfersReuseTheWarmConnection(t *testing.T) {
	withPeer(t, func(t *testing.T, p *peer) {
		p.warmUp()
		other, download := p.get("/idle"), p.get("/endless")
		p.read(download, mib)
		download.Body.Close()
		other.Body.Close()
		if p.inOneRoundTrip("app", p.request("/endless")) != download.Header.Get("Conn") {
			t.Error("the second download uses another connection, want it to reuse the first download's")
		}

		upload := p.send("app", p.post("/", "text/plain", mib))
		p.get("/tunnel")
		if p.inOneRoundTrip("app", p.post("/", "text/plain", mib)) != upload.Header.Get("Conn") {
			t.Error("the second upload uses another connection, want it to reuse the first upload's")
		}
	})
}

func TestStalledGRPCRoutesDelayNoOtherRoute(t *testing.T) {
	t.Parallel()
	for _, large := range []bool{false, true} {
		t.Run(fmt.Sprint("large mesh: ", large), func(t *testing.T) {
			withPeer(t, func(_ *testing.T, p *peer) {
				p.largeMesh = large
				for route := range 10 {
					for range 4 {
						p.send(fmt.Sprint("stalled-", route), p.post("/idle", "application/grpc", 100<<10))
					}

					p.inOneRoundTrip(fmt.Sprint("new-", route), p.post("/", "application/grpc", 5))
					form := p.post("/", "text/plain", 5)
					form.ContentLength = 5
					p.inOneRoundTrip("app", form)
				}
			})
		})
	}
}

func TestTunnelsOpenInOneRoundTrip(t *testing.T) {
	withPeer(t, func(t *testing.T, p *peer) {
		for range 20 { // these warm-ups take longer than the lifetime of a spare connection
			p.warmUp()
		}
		for range 20 {
			p.inOneRoundTrip("app", p.request("/tunnel"))
		}

		tunnel := p.get("/slow-tunnel")
		advance(time.Hour)
		tunnel.Body.(io.Writer).Write(make([]byte, mib))
		p.read(tunnel, mib)

		if n := p.served.Load(); n != 41 {
			t.Errorf("the peer served %d requests, want 41 (each request once)", n)
		}
	})
}

func TestTunnelRedialsInsteadOfUsingClosedSpareConnection(t *testing.T) {
	t.Parallel()
	for name, end := range map[string]func(*peer){
		"draining": func(p *peer) { p.draining.Store(true) },
		"severed, as by a revocation": func(p *peer) {
			close(p.severed)
			p.severed = make(chan struct{})
			advance(0)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withPeer(t, func(t *testing.T, p *peer) {
				p.warmUp()
				p.served.Store(0)
				end(p)

				began := time.Now()
				p.get("/tunnel")
				if took, n := time.Since(began), p.served.Load(); took < 3*p.rtt || n != 1 {
					t.Errorf("the tunnel request was served %d times in %s, want once, after a new dial (at least 3 round trips)",
						n, took)
				}
			})
		})
	}
}

func TestSpareConnectionsToVanishedPeerAreDropped(t *testing.T) {
	t.Parallel()
	for name, notice := range map[string]func(*peer){
		"by HTTP/2 pings": func(*peer) { advance(22 * time.Second) },
		"by the first tunnel": func(p *peer) {
			began := time.Now()
			_, err := p.pool.For("app").RoundTrip(p.request("/tunnel"))
			if took := time.Since(began); !errors.Is(err, errUnreachable) || took > 4*time.Second {
				p.t.Errorf("the first tunnel request returned after %s with error %v, want the dial error within 4s", took, err)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			withPeer(t, func(t *testing.T, p *peer) {
				p.warmUp()
				p.vanished.Store(true)
				notice(p)

				if _, err := p.pool.For("app").RoundTrip(p.request("/tunnel")); !errors.Is(err, errUnreachable) {
					t.Errorf("tunnel request to a vanished peer: got error %v, want the dial error", err)
				}
			})
		})
	}
}

func TestExtraConnectionsCloseWhenTrafficStops(t *testing.T) {
	withPeer(t, func(t *testing.T, p *peer) {
		expect := func(when string, want int64) {
			t.Helper()
			if got := p.open.Load(); got != want {
				t.Errorf("%d connections are open %s, want %d", got, when, want)
			}
		}

		p.warmUp()
		expect("after a request", 13)
		advance(time.Minute)
		expect("after a minute", 9)
		advance(10 * time.Minute)
		expect("after ten minutes", 0)
		if n := p.dials.Load(); n != 13 {
			t.Errorf("dial count = %d, want 13", n)
		}

		p.largeMesh = true
		download := p.get("/endless")
		p.read(download, mib)
		download.Body.Close()
		advance(time.Second)
		expect("after a download in a large mesh", 3)
		advance(70 * time.Second)
		expect("a minute later", 1)

		p.largeMesh = false
		p.warmUp()
		download = p.get("/endless")
		p.pool.Close()
		p.read(download, 2*mib)
		advance(time.Second)
		expect("after Close", 1)
	})
}

func TestSmallRequestsOpenNoExtraConnections(t *testing.T) {
	t.Parallel()
	for name, prepare := range map[string]func(*peer){
		"to a nearby peer": func(p *peer) { p.rtt = 2 * time.Millisecond },
		"in a large mesh":  func(p *peer) { p.largeMesh = true },
		"without memory":   func(p *peer) { p.budget = 0 },
	} {
		t.Run(name, func(t *testing.T) {
			withPeer(t, func(t *testing.T, p *peer) {
				prepare(p)
				p.warmUp()
				p.getConcurrently(20, "/")

				if n := p.dials.Load(); n != 1 {
					t.Errorf("dial count = %d, want 1", n)
				}
			})
		})
	}
}

func TestUpgradeWithSideEffectsIsNotSentToAVanishedPeer(t *testing.T) {
	withPeer(t, func(t *testing.T, p *peer) {
		p.warmUp()
		p.vanished.Store(true)

		r := p.request("/tunnel").WithContext(context.WithValue(t.Context(), execKey{}, true))
		if _, err := p.pool.For("app").RoundTrip(r); !errors.Is(err, errUnreachable) {
			t.Errorf("upgrade with side effects to a vanished peer: got error %v, want the dial error", err)
		}
	})
}

func TestUploadWaitsForASlowPeerButNotForAVanishedOne(t *testing.T) {
	withPeer(t, func(t *testing.T, p *peer) {
		p.send("app", p.post("/", "text/plain", 5))
		p.send("app", p.post("/slow", "text/plain", 5))
		p.vanished.Store(true)

		ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
		defer cancel()
		_, err := p.pool.For("app").RoundTrip(p.post("/", "text/plain", 5).WithContext(ctx))
		if err == nil || ctx.Err() != nil || errors.Is(err, errUnreachable) {
			t.Errorf("upload to a vanished peer: got error %v, want a closed connection within 30s and no second dial", err)
		}
	})
}

func TestFailedBackgroundDialKeepsOpenConnections(t *testing.T) {
	withPeer(t, func(_ *testing.T, p *peer) {
		p.warmUp()
		p.busy.Store(true)

		for range 2 {
			p.inOneRoundTrip("app", p.request("/tunnel"))
			advance(time.Second)
		}
	})
}

func TestUnreadResponseBytesCountAgainstMemoryBudget(t *testing.T) {
	withPeer(t, func(t *testing.T, p *peer) {
		p.largeMesh, p.budget, p.unreadBudget = true, 0, 2*mib
		expect := func(when string, want int64) {
			t.Helper()
			advance(time.Second)
			if got := p.charged.Load(); got > want || got < want*7/8 {
				t.Errorf("%d bytes are charged %s, want about %d", got, when, want)
			}
		}

		p.getConcurrently(20, "/idle")
		expect("for quiet streams", 0)

		stream := p.send("app", p.request("/burst").WithContext(context.WithValue(t.Context(), streamKey{}, true)))
		expect("for an unread burst", mib/2)
		p.read(stream, mib/2)
		expect("after the client has caught up", 0)

		downloads := p.getConcurrently(2, "/endless")
		expect("for two stalled downloads", 2*mib)
		third := p.get("/endless")
		expect("after a third download was shed", 2*mib)
		if _, err := third.Body.Read(make([]byte, 1)); !errors.Is(err, peerpool.ErrShed) {
			t.Errorf("reading the third download: got error %v, want ErrShed", err)
		}

		for _, res := range downloads {
			p.read(res, 2*mib)
			res.Body.Close()
		}
		expect("at the end", 0)
	})
}
