package peerpool_test

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"strings"
	"sync"
	"testing"
	"testing/iotest"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/internal/peerpool"
)

type requestKind struct {
	name, path                  string
	size                        int
	chunked, grpc, exec, onLane bool
}

var (
	chunkedPost  = requestKind{name: "chunked POST", path: "/echo", size: 300 << 10, chunked: true}
	smallPost    = requestKind{name: "small POST", path: "/echo", size: 100, onLane: true}
	requestKinds = []requestKind{
		chunkedPost,
		smallPost,
		{name: "long POST", path: "/echo", size: 100 << 10},
		{name: "WebSocket", path: "/tunnel"},
		{name: "exec", path: "/tunnel", exec: true},
		{name: "GET", path: "/echo", onLane: true},
		{name: "gRPC", path: "/echo", size: 100, chunked: true, grpc: true, onLane: true},
	}
)

// try sends a request, and checks that its body arrived intact.
func (p *peer) try(kind requestKind) error {
	r, body := p.request(kind.path), make([]byte, kind.size)
	rand.NewChaCha8([32]byte{}).Read(body)
	getBody := func() (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(body)), nil }
	if kind.size > 0 {
		r.Method, r.ContentLength, r.GetBody = http.MethodPost, int64(kind.size), getBody
		r.Body, _ = getBody()
	}

	if kind.chunked {
		r.ContentLength, r.GetBody = -1, nil
	}
	if kind.grpc {
		r.Header.Set("Content-Type", "application/grpc")
	}
	if kind.exec {
		r = r.WithContext(context.WithValue(r.Context(), execKey{}, true))
	}

	res, err := p.pool.For("app").RoundTrip(r)
	if err != nil {
		return err
	}
	defer res.Body.Close()

	if res.StatusCode != http.StatusSwitchingProtocols {
		if echo, err := io.ReadAll(res.Body); err != nil || !bytes.Equal(echo, body) {
			p.t.Errorf("%s: the echoed body differs from the request body (got %d bytes, sent %d, read error %v)",
				kind.name, len(echo), len(body), err)
		}
	}
	return nil
}

// fillPool fills the pool with idle connections of every kind.
func (p *peer) fillPool() {
	p.warmUp()
	var all sync.WaitGroup
	for range 4 {
		all.Go(func() { p.send("app", p.post("/", "text/plain", 5)).Body.Close() })
	}
	all.Wait()
	p.served.Store(0)
}

func (p *peer) expectServedOnce() {
	p.t.Helper()
	advance(time.Minute)
	if n := p.served.Load(); n != 1 {
		p.t.Errorf("the request was served %d times, want once", n)
	}
}

func TestRequestOnDeadConnectionIsServedOnce(t *testing.T) {
	t.Parallel()
	faults := map[string]func(*peer){
		"dropped": func(p *peer) { p.dropped.Store(p.dials.Load()) },
		"reset":   func(p *peer) { p.forgotten.Store(p.dials.Load()) },
		"stalled": func(p *peer) { p.stalled.Store(p.dials.Load()) },
		"replaced": func(p *peer) {
			p.forgotten.Store(p.dials.Load())
			p.ledger.Store(peerpool.NewLedger())
			advance(p.rtt)
		},
	}

	for name, fault := range faults {
		for _, kind := range requestKinds {
			for _, setup := range []string{"usual", "older peer", "no memory"} {
				if kind.onLane && (setup != "usual" || name == "stalled") {
					continue
				}
				t.Run(name+"/"+kind.name+"/"+setup, func(t *testing.T) {
					withPeer(t, func(t *testing.T, p *peer) {
						p.oldRelease = setup == "older peer"
						p.fillPool()
						if setup == "no memory" {
							defer p.Reserve(p.budget - p.reserved.Load())()
						}
						fault(p)

						began := time.Now()
						err := p.try(kind)
						if took := time.Since(began); err != nil || !kind.onLane && took > 4*time.Second {
							t.Errorf("the request returned after %s with error %v, want success (within 4s unless it uses an HTTP/2 lane)",
								took, err)
						}
						p.expectServedOnce()
					})
				})
			}
		}
	}
}

func TestRequestReceivedByPeerIsNotRetried(t *testing.T) {
	t.Parallel()
	for name, then := range map[string]func(*peer){
		"silence": func(*peer) {},
		"reset":   (*peer).sever,
		"restart": func(p *peer) {
			p.ledger.Store(peerpool.NewLedger())
			p.sever()
		},
	} {
		for _, kind := range requestKinds {
			t.Run(name+"/"+kind.name, func(t *testing.T) {
				withPeer(t, func(t *testing.T, p *peer) {
					p.fillPool()
					p.muted.Store(p.dials.Load())

					result := make(chan error)
					go func() { result <- p.try(kind) }()
					advance(time.Second)
					then(p)

					if <-result == nil {
						t.Error("the request succeeded although its response was lost")
					}
					p.expectServedOnce()
				})
			})
		}
	}
}

// An exec request is a GET, so node/proxy/upstream would retry it on another proxy after any error other than
// ErrUnconfirmed.
func TestExecRequestReceivedByPeerDoesNotFailOver(t *testing.T) {
	withPeer(t, func(t *testing.T, p *peer) {
		p.fillPool()

		result := make(chan error)
		go func() { result <- p.try(requestKind{path: "/slow-tunnel", exec: true}) }()
		advance(time.Second)
		p.sever()

		if err := <-result; !errors.Is(err, peerpool.ErrUnconfirmed) {
			t.Errorf("exec request on a severed connection: got error %v, want ErrUnconfirmed", err)
		}
		p.expectServedOnce()
	})
}

// sever closes all existing connections.
func (p *peer) sever() {
	old := p.severed
	p.severed = make(chan struct{})
	close(old)
}

func TestRetryAvoidsOtherConnectionsResetByFirewall(t *testing.T) {
	withPeer(t, func(t *testing.T, p *peer) {
		p.warmUp()
		p.getConcurrently(20, "/idle")
		advance(time.Second)
		p.forgotten.Store(p.dials.Load())

		if err := p.try(smallPost); err != nil {
			t.Error(err)
		}
	})
}

// A proxy behind NAT provides only a few connections at a time, so the test limits concurrent dials.
func TestRequestBurstOnDeadConnectionsIsRetried(t *testing.T) {
	t.Parallel()
	for _, largeMesh := range []bool{false, true} {
		t.Run(fmt.Sprint("large mesh: ", largeMesh), func(t *testing.T) {
			withPeer(t, func(t *testing.T, p *peer) {
				p.largeMesh, p.dialSlots = largeMesh, make(chan struct{}, 4)
				p.fillPool()
				p.dropped.Store(p.dials.Load())

				const requests = 100
				kinds := []requestKind{smallPost, {name: "GET", path: "/echo"}}
				errs := make([]error, requests)
				var all sync.WaitGroup
				for i := range errs {
					all.Go(func() { errs[i] = p.try(kinds[i%len(kinds)]) })
				}
				all.Wait()

				advance(time.Minute)
				if served, err := p.served.Load(), cmp.Or(errs...); served != requests || err != nil {
					t.Errorf("sent %d requests, and the peer served %d (first error: %v), want each served once without error",
						requests, served, err)
				}
			})
		})
	}
}

// The client of a bidirectional gRPC stream may send nothing more until it has a response.
func TestRetryDoesNotWaitForPausedClient(t *testing.T) {
	t.Parallel()
	for name, fault := range map[string]func(*peer){
		"dropped": func(p *peer) { p.dropped.Store(p.dials.Load()) },
		"reset":   func(p *peer) { p.forgotten.Store(p.dials.Load()) },
	} {
		for _, contentType := range []string{"text/plain", "application/grpc"} {
			t.Run(name+"/"+contentType, func(t *testing.T) {
				withPeer(t, func(t *testing.T, p *peer) {
					p.fillPool()
					fault(p)

					r := p.post("/echo", contentType, 0)
					body, client := io.Pipe()
					r.Body = body
					go func() {
						io.WriteString(client, "first, ")
						p.expectServedOnce()
						io.WriteString(client, "second")
						client.Close()
					}()

					if echo, _ := io.ReadAll(p.send("app", r).Body); string(echo) != "first, second" {
						t.Errorf("echoed body = %q, want \"first, second\"", echo)
					}
				})
			})
		}
	}
}

// After a dial error, node/proxy/upstream sends the request to another proxy, so the pool may return one only
// while the body is still unread.
func TestDialErrorIsReturnedOnlyWhileBodyIsUnread(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		kind    requestKind
		silence time.Duration
	}{"upload": {chunkedPost, 6 * time.Second}, "lane": {smallPost, 14 * time.Second}} {
		t.Run(name+" to a silent peer", func(t *testing.T) {
			withPeer(t, func(t *testing.T, p *peer) {
				p.fillPool()
				p.vanished.Store(true)
				advance(tc.silence)

				if err := p.try(tc.kind); !errors.Is(err, errUnreachable) {
					t.Errorf("request to a silent peer: got error %v, want the dial error", err)
				}
			})
		})
	}

	t.Run("the retry cannot connect", func(t *testing.T) {
		withPeer(t, func(t *testing.T, p *peer) {
			p.fillPool()
			p.dropped.Store(p.dials.Load())
			// Dials start to fail after the first attempt's ticket has been withdrawn.
			time.AfterFunc(2*time.Second+6*p.rtt, func() { p.busy.Store(true) })

			err := p.try(chunkedPost)
			if errors.Is(err, errUnreachable) || !strings.Contains(fmt.Sprint(err), errUnreachable.Error()) {
				t.Errorf("failed retry: got error %v, want one that quotes the dial error but does not wrap it", err)
			}
		})
	})
}

func TestDrainingPeerServesPipelinedUpload(t *testing.T) {
	withPeer(t, func(_ *testing.T, p *peer) {
		p.fillPool()
		p.draining.Store(true)
		p.inOneRoundTrip("app", p.post("/", "text/plain", mib))
	})
}

func TestRequestBodyReadErrorDoesNotCloseOtherConnections(t *testing.T) {
	withPeer(t, func(t *testing.T, p *peer) {
		p.fillPool()
		for _, contentType := range []string{"text/plain", "application/grpc"} {
			r := p.post("/", contentType, 0)
			r.Body = io.NopCloser(iotest.ErrReader(io.ErrUnexpectedEOF))
			if _, err := p.pool.For("app").RoundTrip(r); err == nil {
				t.Error("RoundTrip succeeded although reading the request body failed, want an error")
			}
			p.inOneRoundTrip("app", p.request("/tunnel"))
		}
	})
}

func TestShortOutageFailsNoRequest(t *testing.T) {
	t.Parallel()
	for lead := 50 * time.Millisecond; lead < 11*time.Second; lead += 500 * time.Millisecond {
		t.Run(fmt.Sprint("after ", lead), func(t *testing.T) {
			withPeer(t, func(t *testing.T, p *peer) {
				p.fillPool()
				stream := p.get("/idle")

				var all sync.WaitGroup
				all.Go(func() { p.get("/slow") })
				all.Go(func() { p.get("/slow-tunnel") })
				all.Go(func() { p.send("app", p.post("/slow", "text/plain", 5)) })
				advance(lead)

				p.outage.Store(new(time.Now().Add(7 * time.Second)))
				for _, kind := range requestKinds {
					all.Go(func() {
						if err := p.try(kind); err != nil {
							t.Errorf("%s: %v", kind.name, err)
						}
					})
				}
				all.Wait()

				stillOpen := time.AfterFunc(time.Second, func() { stream.Body.Close() })
				if _, err := stream.Body.Read(make([]byte, 1)); stillOpen.Stop() {
					t.Errorf("the idle stream ended with %v, want it to survive the outage", err)
				}
				if got, want := int(p.served.Load()), 4+len(requestKinds); got != want {
					t.Errorf("the peer served %d requests, want %d (each request once)", got, want)
				}
			})
		})
	}
}
