package e2e_test

import (
	"crypto/rand"
	"fmt"
	"io"
	"net/http"
	"os/exec"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/hosts"
)

const orderPath = "/far/order"

// order is a cross-region request that must succeed, and must reach the application exactly once.
type order struct {
	name               string
	size               int
	chunked, webSocket bool
	stream             bool          // the application sends the response header at once
	release            chan struct{} // if not nil, the application waits for this channel before it responds
	arrivals           atomic.Int64
}

func ordersOfEachKind() []*order {
	return []*order{
		{name: "GET"},
		{name: "small POST", size: 10},
		{name: "long POST", size: 200 << 10},
		{name: "chunked POST", size: 200 << 10, chunked: true},
		{name: "WebSocket", webSocket: true},
		{name: "stream", stream: true},
	}
}

// orderApp is the part of the test application that echoes orders and counts how often each one arrives.
type orderApp struct{ byID sync.Map }

func (a *orderApp) before(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		found, ok := a.byID.Load(r.URL.RawQuery)
		if !ok {
			next.ServeHTTP(w, r)
			return
		}

		o := found.(*order)
		o.arrivals.Add(1)
		body, _ := io.ReadAll(r.Body)
		if o.stream {
			http.NewResponseController(w).Flush()
		}
		if o.release != nil {
			<-o.release
		}

		if o.webSocket {
			w.Header().Set("Connection", "Upgrade")
			w.Header().Set("Upgrade", "websocket")
			w.WriteHeader(http.StatusSwitchingProtocols)
		}
		w.Write(body)
	})
}

// delay adds latency between regions while w.distant is set, because proxies only open extra connections to
// distant proxies.
func (w *wideCluster) delay(from, to string) time.Duration {
	if from == to || !w.distant.Load() {
		return 0
	}
	return 40 * time.Millisecond
}

// placesOrder sends an order from eu to the application in us, and checks that it succeeds and arrives
// exactly once.
func (w *wideCluster) placesOrder(u *user, o *order) {
	id, body := rand.Text(), strings.Repeat("x", o.size)
	w.orders.byID.Store(id, o)

	r, _ := http.NewRequestWithContext(w.T.Context(), http.MethodGet, "https://"+appHost+orderPath+"?"+id, strings.NewReader(body))
	r.Header.Set("Origin", "https://"+appHost)
	if o.size > 0 {
		r.Method = http.MethodPost
	}
	if o.chunked {
		r.ContentLength = -1
	}
	if o.webSocket {
		r.Header.Set("Connection", "Upgrade")
		r.Header.Set("Upgrade", "websocket")
		r.Header.Set("Sec-WebSocket-Version", "13")
		r.Header.Set("Sec-WebSocket-Key", "dGhlIHNhbXBsZSBub25jZQ==")
	}

	client := *u.to[w.named("ctl-eu")]
	client.Timeout = time.Minute
	res, err := client.Do(r)
	if err != nil {
		w.T.Errorf("send the %s order: %v", o.name, err)
		return
	}
	defer res.Body.Close()

	if res.StatusCode != http.StatusSwitchingProtocols {
		if echo, err := io.ReadAll(res.Body); err != nil || res.StatusCode != http.StatusOK || string(echo) != body {
			w.T.Errorf("%s order: status = %d, echoed %d of %d bytes, error %v; want 200 and the whole body",
				o.name, res.StatusCode, len(echo), len(body), err)
		}
	}
	if n := o.arrivals.Load(); n != 1 {
		w.T.Errorf("the %s order arrived %d times, want once", o.name, n)
	}
}

func (w *wideCluster) placesEachKind(u *user) {
	var all sync.WaitGroup
	for _, o := range ordersOfEachKind() {
		all.Go(func() { w.placesOrder(u, o) })
	}
	all.Wait()
}

// losesFirewallState applies an nftables verdict to the established connections from the proxy in eu to the
// proxy in us. New connections still work.
func (tr *traffic) losesFirewallState(verdict string) {
	w := tr.cluster
	near, far := w.named("ctl-eu"), w.named("px-us")
	u := tr.signsIn(near)
	w.distant.Store(true)
	defer w.distant.Store(false)
	finishUpload := w.startsUpload(u)
	w.placesEachKind(u)
	w.placesEachKind(u)

	var ports []string
	for line := range strings.Lines(near.command("ss", "-Htn", "state", "established", "dst", far.host.Address().String()+":7443")) {
		_, port, _ := strings.Cut(strings.Fields(line)[2], ":")
		ports = append(ports, port)
	}
	far.command("nft", fmt.Sprintf(`table ip forgotten {
		chain in { type filter hook input priority 0; tcp dport 7443 tcp sport { %[1]s } %[2]s; }
		chain out { type filter hook output priority 0; tcp sport 7443 tcp dport { %[1]s } tcp flags & rst == 0 drop; }
	}`, strings.Join(ports, ","), verdict))
	defer far.command("nft", "delete table ip forgotten")

	w.placesEachKind(u)
	finishUpload()
}

// startsUpload sends half of an upload from eu to us. The returned function sends the rest after the
// connection was lost, and expects a gateway error instead of a hang or a second delivery.
func (w *wideCluster) startsUpload(u *user) (finish func()) {
	id, o, half := rand.Text(), &order{name: "upload"}, make([]byte, 32<<10)
	w.orders.byID.Store(id, o)

	body, sender := io.Pipe()
	r, _ := http.NewRequestWithContext(w.T.Context(), http.MethodPost, "https://"+appHost+orderPath+"?"+id, body)
	r.Header.Set("Origin", "https://"+appHost)
	client := *u.to[w.named("ctl-eu")]
	client.Timeout = 2 * time.Minute

	result := make(chan error, 1)
	go func() {
		res, err := client.Do(r)
		if err == nil {
			res.Body.Close()
			if res.StatusCode != http.StatusBadGateway && res.StatusCode != http.StatusGatewayTimeout {
				err = fmt.Errorf("status %d", res.StatusCode)
			}
		}
		result <- err
	}()

	sender.Write(half)
	w.awaitsArrival(o)

	return func() {
		sender.Write(half)
		sender.Close()
		if err := <-result; err != nil || o.arrivals.Load() != 1 {
			w.T.Errorf("the interrupted upload arrived %d times and ended with %v, want once and a gateway error",
				o.arrivals.Load(), err)
		}
	}
}

func (w *wideCluster) awaitsArrival(o *order) {
	harness.Eventually(w.T, harness.DoneWithin, "the application has the request", func() error {
		if o.arrivals.Load() == 0 {
			return fmt.Errorf("the %s has not arrived", o.name)
		}
		return nil
	})
}

// command runs a program in the server's network namespace, and returns its output.
func (s *server) command(name string, args ...string) string {
	t := s.cluster.T
	t.Helper()
	path, err := exec.LookPath(name)
	if err != nil {
		path = "/usr/sbin/" + name
	}

	var out []byte
	err = s.host.Do(func() (err error) {
		out, err = exec.Command(path, args...).CombinedOutput()
		return err
	})
	if err != nil {
		t.Fatalf("%s %v: %v: %s", name, args, err, out)
	}
	return string(out)
}

// waitsThroughOutage cuts the link while requests wait for the application. The requests start at different
// times, so their connections' keep-alive pings fall at different moments of the outage.
func (tr *traffic) waitsThroughOutage(time.Duration) {
	w := tr.cluster
	u := tr.signsIn(w.named("ctl-eu"))
	w.distant.Store(true)
	defer w.distant.Store(false)
	w.placesEachKind(u)

	var waiting sync.WaitGroup
	defer waiting.Wait()
	release := make(chan struct{})
	defer close(release)

	for _, o := range append(ordersOfEachKind(), ordersOfEachKind()...) {
		o.release = release
		waiting.Go(func() { w.placesOrder(u, o) })
		w.awaitsArrival(o)
		lasts(500 * time.Millisecond)
	}

	tr.breaks(7*time.Second, hosts.Cut("eu", "us"))
	lasts(10 * time.Second)
}
