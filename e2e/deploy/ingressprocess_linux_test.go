package deploy_test

import (
	"encoding/base64"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const (
	controllerVariable = "IAPMESH_INGRESS_BIN"
	lastSyncMetric     = "iapmesh_ingress_last_sync_timestamp_seconds"
	invalidMetric      = "iapmesh_ingress_invalid_ingresses"

	controllerKubeconfig = `apiVersion: v1
kind: Config
current-context: test
contexts: [{name: test, context: {cluster: test, user: test}}]
clusters: [{name: test, cluster: {server: %q, certificate-authority-data: %q}}]
users: [{name: test, user: {token: %q}}]
`
)

// apiRelay forwards a controller's requests to the API server, with the controller's own credentials. It counts
// writes and injects faults.
type apiRelay struct {
	*httptest.Server

	down      atomic.Bool            // every request fails
	truncated atomic.Pointer[string] // lists of this resource fail after the first item

	failedLists, statusWrites, events, tokens atomic.Int64
}

func startAPIRelay(t *testing.T, kube harness.KubeClient) *apiRelay {
	proxy := httputil.NewSingleHostReverseProxy(must.Get(url.Parse(harness.KubeAPIURL)))
	proxy.Transport, proxy.ErrorLog = kube.Transport, log.New(io.Discard, "", 0)

	// The API server rejects a duplicate of an existing Event, so only the Events that it creates are counted.
	relay := &apiRelay{}
	proxy.ModifyResponse = func(r *http.Response) error {
		if r.StatusCode == http.StatusCreated && path.Base(r.Request.URL.Path) == "events" {
			relay.events.Add(1)
		}
		return nil
	}

	relay.Server = httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if relay.injectFault(r) {
			http.Error(w, "injected fault", http.StatusServiceUnavailable)
			return
		}

		switch path.Base(r.URL.Path) {
		case "status":
			relay.statusWrites.Add(1)
		case "token":
			relay.tokens.Add(1)
		}
		proxy.ServeHTTP(w, r)
	}))
	relay.EnableHTTP2 = true
	relay.StartTLS()
	t.Cleanup(relay.Close)
	return relay
}

// injectFault reports whether a request must fail, and shortens the first page of a truncated list.
func (a *apiRelay) injectFault(r *http.Request) bool {
	if resource := a.truncated.Load(); resource == nil || *resource != path.Base(r.URL.Path) {
		return a.down.Load()
	}

	query := r.URL.Query()
	if query.Has("continue") {
		a.failedLists.Add(1)
		return true
	}
	r.URL.RawQuery = "limit=1"
	return query.Has("watch")
}

// ingressController runs the controller's binary as the chart's service account.
type ingressController struct {
	api       *apiRelay
	address   string // the address that serves /metrics and /readyz
	args, env []string
	log       harness.Output // the combined output of all runs
	cmd       *exec.Cmd      // nil while the controller is stopped
}

// newController prepares a controller for the region eu. The flags override the defaults.
func (f ingressFixture) newController(flags ...string) *ingressController {
	t := f.t
	c := &ingressController{api: startAPIRelay(t, f.kube), address: harness.FreeAddress(t),
		env: append(slices.Clone(f.mesh.Env), "GOMEMLIMIT=96MiB", "GOGC=100")} // as in the chart's pod

	kubeconfig := filepath.Join(t.TempDir(), "kubeconfig")
	authority := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: c.api.Certificate().Raw})
	harness.WriteFile(t, kubeconfig, fmt.Sprintf(controllerKubeconfig, c.api.URL,
		base64.StdEncoding.EncodeToString(authority), f.kube.AccountToken(t, controllerAccount, kubeIssuer)))

	_, port, _ := net.SplitHostPort(f.console)
	c.args = append([]string{"--kubeconfig", kubeconfig, "--listen", c.address,
		"--console", harness.MixedConsoleHost + ":" + port, "--console-address", "127.0.0.1:" + port,
		"--console-ca", f.mesh.CA.CertFile(), "--trust-domain", "mesh.test", "--region", "eu",
		"--service-account", "default/" + controllerAccount, "--publish-service", "default/mesh"}, flags...)

	t.Cleanup(func() {
		c.stop(t)
		harness.Healthy(t, c.log.String())
		if strings.Contains(c.log.String(), "eyJhbGci") {
			t.Error("the controller's log contains a JWT, want no tokens in the log")
		}
		if t.Failed() {
			t.Logf("the end of the controller's log:\n%s", harness.Tail(c.log.String(), 60))
		}
	})
	return c
}

// start stops any running process, starts a new one, and waits until it listens.
func (c *ingressController) start(t *testing.T) {
	t.Helper()
	c.stop(t)

	cmd := exec.Command(os.Getenv(controllerVariable), c.args...)
	cmd.Env, cmd.Stdout, cmd.Stderr = c.env, &c.log, &c.log
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	must.Do(t, cmd.Start())
	c.cmd = cmd
	harness.ListensOn(t, c.address)
}

func (c *ingressController) stop(t *testing.T) {
	t.Helper()
	cmd := c.cmd
	if cmd == nil {
		return
	}
	c.cmd = nil

	kill := time.AfterFunc(harness.EndWithin, func() { cmd.Process.Kill() })
	defer kill.Stop()
	if err := errors.Join(cmd.Process.Signal(syscall.SIGTERM), cmd.Wait()); err != nil {
		t.Errorf("stop the controller: %v", err)
	}
}

func (c *ingressController) get(t *testing.T, path string) (int, string) {
	t.Helper()
	response, err := (&http.Client{Timeout: harness.RequestWithin}).Get("http://" + c.address + path)
	must.Do(t, err)
	defer response.Body.Close()
	return response.StatusCode, string(must.Get(io.ReadAll(response.Body)))
}

func (c *ingressController) metric(t *testing.T, name string) float64 {
	t.Helper()
	_, text := c.get(t, "/metrics")
	_, text, _ = strings.Cut(text, "\n"+name+" ")
	text, _, _ = strings.Cut(text, "\n")

	value, err := strconv.ParseFloat(text, 64)
	if err != nil {
		t.Fatalf("read the metric %s: %v", name, err)
	}
	return value
}

// awaitSyncAfter waits until the controller is ready and lastSyncMetric is greater than last.
func (c *ingressController) awaitSyncAfter(t *testing.T, last float64) {
	t.Helper()
	harness.Eventually(t, harness.ReadyWithin, "the controller syncs", func() error {
		if status, why := c.get(t, "/readyz"); status != http.StatusOK || c.metric(t, lastSyncMetric) <= last {
			return fmt.Errorf("no new sync; /readyz: %d %s", status, why)
		}
		return nil
	})
}

// awaitUnready waits until /readyz fails and both its response and the log contain reason. It also checks
// that the liveness probe still passes.
func (c *ingressController) awaitUnready(t *testing.T, reason string) {
	t.Helper()
	harness.Eventually(t, harness.DoneWithin, "the controller is unready", func() error {
		status, why := c.get(t, "/readyz")
		if status != http.StatusServiceUnavailable || !strings.Contains(why, reason) {
			return fmt.Errorf("/readyz: %d %s; want 503 with %q", status, why, reason)
		}
		t.Log("/readyz:", why)
		return harness.Contains(c.log.String(), reason)
	})

	if status, text := c.get(t, "/healthz"); status != http.StatusOK {
		t.Errorf("/healthz of the unready controller = %d %s, want 200", status, text)
	}
}

// controllerWrites counts writes as the mesh and the API server see them.
type controllerWrites struct{ applies, statuses, events int64 }

func (w controllerWrites) String() string {
	return fmt.Sprintf("%d applies, %d status writes, %d Events", w.applies, w.statuses, w.events)
}

// writesDuring counts the writes that the controller makes while run executes.
func (f ingressFixture) writesDuring(run func()) controllerWrites {
	f.t.Helper()
	api := f.controller.api
	applies, statuses, events := f.auditedApplies(), api.statusWrites.Load(), api.events.Load()

	run()
	return controllerWrites{int64(f.auditedApplies() - applies), api.statusWrites.Load() - statuses, api.events.Load() - events}
}

// expectNoWrites is like writesDuring, but fails the test if the controller writes anything. The only
// exception is that the controller repeats each unresolved Warning when a new half hour begins.
func (f ingressFixture) expectNoWrites(run func()) controllerWrites {
	f.t.Helper()
	lastSyncBegan := time.Now().Add(-time.Minute) // a lower bound
	writes := f.writesDuring(run)

	var repeated int64
	if time.Now().Truncate(30 * time.Minute).After(lastSyncBegan) {
		repeated = int64(f.controller.metric(f.t, invalidMetric))
	}
	if writes.applies > 0 || writes.statuses > 0 || writes.events > repeated {
		f.t.Errorf("the controller made %v, want no writes except %d repeated Warnings", writes, repeated)
	}
	return writes
}
