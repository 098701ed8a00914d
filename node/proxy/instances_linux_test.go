package proxy_test

import (
	"bufio"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"os/signal"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/testkit/dns"
	"github.com/iapmesh/iapmesh/testkit/loopback"
	"github.com/iapmesh/iapmesh/testkit/tier"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// instanceAddress is the environment variable that makes the test binary run as an application instance,
// listening on the given address.
const instanceAddress = "IAPMESH_TEST_INSTANCE"

func TestMain(m *testing.M) {
	if address := os.Getenv(instanceAddress); address != "" {
		if err := serveInstance(address); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		return
	}
	os.Exit(m.Run())
}

// serveInstance responds with its IP address until standard input is closed. Each response takes 2 ms.
// After SIGUSR1 it takes 500 ms, which is slow even compared with the delays on a busy machine.
//
// Responses have no body. HTTP/2 would send it in a second frame, and no proxy can repeat a request whose
// instance was killed between the two.
func serveInstance(address string) error {
	l, err := net.Listen("tcp", address)
	if err != nil {
		return err
	}

	var slow atomic.Bool
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGUSR1)
	go func() {
		for range signals {
			slow.Store(true)
		}
	}()

	host, _, err := net.SplitHostPort(l.Addr().String())
	if err != nil {
		return err
	}
	fmt.Println(l.Addr())

	server := &http.Server{Protocols: new(http.Protocols)}
	server.Protocols.SetHTTP1(true)
	server.Protocols.SetUnencryptedHTTP2(true)
	server.Handler = http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		work := 2 * time.Millisecond
		if slow.Load() {
			work = 500 * time.Millisecond
		}
		<-time.After(work)
		w.Header().Set("Instance", host)
	})

	go server.Serve(l)
	_, err = io.Copy(io.Discard, os.Stdin)
	return err
}

// instance is one process of the test application.
type instance struct {
	*exec.Cmd
	ip, address string
}

func startInstance(t *testing.T, address string) *instance {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), os.Args[0])
	cmd.Env = append(os.Environ(), instanceAddress+"="+address)
	cmd.Stderr = os.Stderr

	if _, err := cmd.StdinPipe(); err != nil {
		t.Fatal(err)
	}
	out, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}

	i := &instance{Cmd: cmd}
	t.Cleanup(i.kill)

	line, err := bufio.NewReader(out).ReadString('\n')
	if err != nil {
		t.Fatal(err)
	}
	i.address = strings.TrimSpace(line)
	i.ip, _, _ = net.SplitHostPort(i.address)
	return i
}

func (i *instance) kill() {
	_ = i.Process.Kill() // the process may already have exited
	_ = i.Wait()
}

// A GET request must never fail as long as one instance is alive, whatever happens to the others.
func TestReadsSucceedWhileOneInstanceIsAlive(t *testing.T) {
	t.Parallel()
	tier.Long(t)
	loopback.Require(t, "127.7.0.1")

	for i, kind := range []string{"http", "h2c"} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			readWhileInstancesFail(t, kind, fmt.Sprintf("127.7.%d.", i))
		})
	}
}

// readWhileInstancesFail sends GET requests while it kills, pauses, slows and moves instances. The
// instances listen on addresses with the prefix network.
func readWhileInstancesFail(t *testing.T, kind, network string) {
	t.Helper()
	names, err := dns.Listen(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { names.Close() })
	go names.Run()

	a := startInstance(t, network+"1:0")
	_, port, _ := net.SplitHostPort(a.address)
	b := startInstance(t, network+"2:"+port)
	far := startInstance(t, network+"3:"+port)
	names.Set(a.ip, b.ip)

	const route = `---
kind: Route
name: shop
hosts: [shop.example.com]
upstreams: [{url: "KIND://app.example.net:PORT", region: eu-west}, {url: "KIND://FAR"}]
timeout: 3s
health: /healthz
allow: [{anyone: true}]
`
	mesh := newTestMesh(t, options{routes: strings.NewReplacer("KIND", kind, "PORT", port, "FAR", far.address).Replace(route)})
	mesh.cfg.Resolver, mesh.cfg.CheckEvery = names.Resolver(), 100*time.Millisecond
	address, stop := mesh.serve(t)
	defer stop(0)

	var mu sync.Mutex
	answers := map[string]int{} // number of responses per instance since the last step; guarded by mu
	var failed atomic.Bool
	var done atomic.Bool
	var clients [4]atomic.Int64
	var wait sync.WaitGroup
	defer wait.Wait()
	defer done.Store(true)

	for i := range clients {
		wait.Go(func() {
			transport := mesh.server.Client().Transport.(*http.Transport).Clone()
			transport.TLSClientConfig = &tls.Config{InsecureSkipVerify: true}
			defer transport.CloseIdleConnections()
			for !done.Load() {
				r := mesh.request(http.MethodGet, "shop.example.com", "/", nil)
				r.URL.Scheme, r.URL.Host = "https", address
				res, err := transport.RoundTrip(r)
				if err != nil {
					t.Error(err)
					failed.Store(true)
					return
				}
				body, err := io.ReadAll(res.Body)
				res.Body.Close()
				if err != nil || res.StatusCode != http.StatusOK {
					t.Errorf("response = %d %s (read error %v), want 200", res.StatusCode, body, err)
					failed.Store(true)
					return
				}
				mu.Lock()
				answers[res.Header.Get("Instance")]++
				mu.Unlock()
				clients[i].Add(1)
			}
		})
	}

	// step applies a change. It then waits until each client has a response to a request sent after the
	// change, and the responses are distributed over the instances as expected.
	step := func(what string, change func(), answered func(map[string]int) bool) {
		t.Helper()
		began := time.Now()
		change()

		var before [len(clients)]int64
		for i := range clients {
			before[i] = clients[i].Load()
		}
		mu.Lock()
		clear(answers)
		mu.Unlock()

		waittest.Eventually(mesh.t, what, func() bool {
			for i := range clients {
				if clients[i].Load() < before[i]+2 {
					return failed.Load()
				}
			}
			mu.Lock()
			defer mu.Unlock()
			return answered(answers) || failed.Load()
		})

		mu.Lock()
		defer mu.Unlock()
		t.Logf("step %q: responses per instance = %v after %v", what, answers, time.Since(began).Round(time.Millisecond))
		if failed.Load() {
			t.FailNow()
		}
	}

	both := func(got map[string]int) bool { return got[a.ip] > 50 && got[b.ip] > 50 }
	only := func(i *instance) func(map[string]int) bool {
		return func(got map[string]int) bool { return got[i.ip] > 100 }
	}

	step("both work", func() {}, both)
	step("one is killed", a.kill, only(b))
	step("the other one, too", b.kill, only(far))
	step("both are back", func() {
		a, b = startInstance(t, a.address), startInstance(t, b.address)
	}, both)
	step("one hangs", func() { _ = a.Process.Signal(syscall.SIGSTOP) }, only(b))
	step("it goes on", func() { _ = a.Process.Signal(syscall.SIGCONT) }, both)
	step("one is slow", func() { _ = a.Process.Signal(syscall.SIGUSR1) }, func(got map[string]int) bool {
		return got[a.ip] > 0 && got[b.ip] > max(50, 5*got[a.ip])
	})
	c := startInstance(t, network+"4:"+port)
	step("all move", func() { names.Set(c.ip); a.kill(); b.kill() }, only(c))
}
