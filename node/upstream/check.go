package upstream

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
)

// Values of Config.Health that are no path.
const (
	HealthTCP  = "tcp"  // a connection can be made
	HealthGRPC = "grpc" // grpc.health.v1.Health/Check, for the whole server
)

const (
	checkEvery = 5 * time.Second
	checkWait  = 5 * time.Second // for the answer
	checkAgent = "iapmesh health check"
)

// Check checks each upstream of the groups that has a Config.Health once, and looks up names, at random
// moments of the next few seconds. It returns after these seconds, or when ctx ends.
func (p *Pool) Check(ctx context.Context, groups []*Group) {
	var running sync.WaitGroup
	defer running.Wait()
	checked := map[*Upstream]bool{}
	for _, g := range groups {
		for _, u := range g.Fixed() {
			if u.health == "" && u.name == nil || checked[u] {
				continue
			}
			checked[u] = true
			running.Go(func() {
				if wait.Sleep(ctx, rand.N(p.Every)) != nil { //nolint:gosec // no secret
					return
				}
				if u.name != nil {
					u.lookUpAgain(ctx)
				}
				for _, at := range *u.addresses.Load() {
					if u.health != "" {
						running.Go(func() { at.check(ctx) })
					}
				}
			})
		}
	}
	_ = wait.Sleep(ctx, p.Every)
}

func (u *Upstream) check(parent context.Context) {
	ctx, cancel := context.WithTimeout(parent, checkWait)
	defer cancel()
	err := u.lookUp(ctx)
	switch {
	case err != nil:
	case u.health == HealthTCP:
		err = u.accepts(ctx)
	case u.health == HealthGRPC:
		err = u.serves(ctx)
	default:
		err = u.answers(ctx)
	}
	if parent.Err() != nil {
		return
	}
	if err == nil && u.health != HealthTCP { // a process that hangs accepts connections, too
		u.answered()
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	if err != nil {
		u.noteFailure(err)
	} else {
		u.worked.Store(true)
	}
	switch was := u.checkFailed.Swap(err != nil); {
	case err != nil && !was:
		u.log.Warn("the health check of an upstream failed: others get its requests until it succeeds",
			"upstream", u.Name, "error", err)
	case err == nil && was:
		u.recovered.Store(time.Now().UnixNano())
		u.log.Info("the health check of an upstream succeeds again", "upstream", u.Name)
	}
}

func (u *Upstream) accepts(ctx context.Context) error {
	c, err := u.dialer.dial(ctx)
	if err != nil {
		return err
	}
	return c.Close()
}

func (u *Upstream) answers(ctx context.Context) error {
	res, err := u.ask(ctx, http.MethodGet, u.health, nil)
	if err != nil {
		return err
	}
	defer res.Body.Close()
	if _, err := io.CopyN(io.Discard, res.Body, maxBody); err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	if res.StatusCode >= 400 {
		return fmt.Errorf("GET %s: %s", u.health, res.Status)
	}
	return nil
}

// serves calls grpc.health.v1.Health/Check with an empty request. The answer has the status SERVING, which is
// 1, in field 1.
func (u *Upstream) serves(ctx context.Context) error {
	res, err := u.ask(ctx, http.MethodPost, "/grpc.health.v1.Health/Check", bytes.NewReader(make([]byte, 5)))
	if err != nil {
		return err
	}
	defer res.Body.Close()
	answer, err := io.ReadAll(io.LimitReader(res.Body, maxBody))
	if err != nil {
		return err
	}
	if code := res.Header.Get("Grpc-Status") + res.Trailer.Get("Grpc-Status"); code != "0" {
		return fmt.Errorf("grpc.health.v1.Health: %s, gRPC status %q", res.Status, code)
	}
	if !bytes.Equal(answer, []byte{0, 0, 0, 0, 2, 8, 1}) {
		return errors.New("grpc.health.v1.Health: it is not SERVING")
	}
	return nil
}

func (u *Upstream) ask(ctx context.Context, method, path string, body io.Reader) (*http.Response, error) {
	r, err := http.NewRequestWithContext(ctx, method, u.URL.String()+path, body)
	if err != nil {
		return nil, err
	}
	r.Header.Set("User-Agent", checkAgent)
	if u.prepareCheck != nil {
		if err := (*u.prepareCheck)(r); err != nil {
			return nil, err
		}
	}
	if body != nil {
		r.Header["Content-Type"], r.Header["Te"] = []string{"application/grpc"}, []string{"trailers"}
	}
	res, err := u.roundTrip(r)
	if err == nil {
		u.lastAnswer.Store(time.Now().UnixNano()) // also if it is not well
	}
	return res, err
}
