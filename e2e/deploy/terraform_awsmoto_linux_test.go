package deploy_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httputil"
	"net/netip"
	"net/url"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"sync"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/hosts"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// motoAccount runs Terraform with the real AWS provider against Moto, an AWS emulator, and records the API
// calls. All processes run in a network namespace that has no route to the outside.
type motoAccount struct {
	host *hosts.Host
	dir  string
	env  []string

	mu     sync.Mutex
	calls  []awsCall
	denied string // an action that fails, as if Terraform lacked the permission
}

// awsCall is one request to the AWS API.
type awsCall struct {
	action string
	form   url.Values
}

func newMotoAccount(t *testing.T) *motoAccount {
	t.Helper()
	harness.NeedsReleaseTools(t, "terraform")
	network := must.Get(hosts.New(hosts.Place{Name: "office", Address: netip.MustParseAddr(officeAddress)}))
	t.Cleanup(network.Close)

	a := &motoAccount{host: network.Host("office"), dir: t.TempDir(), env: []string{
		"PATH=" + os.Getenv("PATH"), "HOME=" + t.TempDir(), "CHECKPOINT_DISABLE=1", "TF_IN_AUTOMATION=1",
		"AWS_ENDPOINT_URL=http://127.0.0.1:5001", "AWS_EC2_METADATA_DISABLED=true",
		"AWS_ACCESS_KEY_ID=administrator", "AWS_SECRET_ACCESS_KEY=none",
		"TF_LOG_SDK=off", "TF_LOG_PROVIDER_AWS=off", // with -debug, the provider would trace every call
	}}
	a.serveAPI(t)
	a.startProvider(t)
	return a
}

// start runs a program until the test ends.
func (a *motoAccount) start(t *testing.T, program string, args ...string) *harness.Output {
	t.Helper()
	out := &harness.Output{}
	cmd := exec.Command(program, args...)
	cmd.Env, cmd.Stdout = a.env, out
	must.Do(t, a.host.Start(cmd))
	t.Cleanup(func() { _ = cmd.Process.Kill(); _ = cmd.Wait() })
	return out
}

func (a *motoAccount) serveAPI(t *testing.T) {
	t.Helper()
	a.start(t, os.Getenv("IAPMESH_AWS")+"/bin/moto_server", "--host", "127.0.0.1", "--port", "5000")
	harness.Eventually(t, machineWithin, "Moto listens", func() error {
		conn, err := a.host.Dial(t.Context(), "tcp", "127.0.0.1:5000")
		if err != nil {
			return err
		}
		return conn.Close()
	})

	var listener net.Listener
	must.Do(t, a.host.Do(func() (err error) {
		listener, err = net.Listen("tcp", "127.0.0.1:5001")
		return err
	}))

	moto := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: "127.0.0.1:5000"})
	moto.Transport = &http.Transport{DialContext: a.host.Dial}
	server := &http.Server{Handler: a.record(moto)}
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(func() { _ = server.Close() })
}

func (a *motoAccount) record(moto http.Handler) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		r.Body = io.NopCloser(bytes.NewReader(body))
		form, _ := url.ParseQuery(string(body)) // other APIs name the action in a header
		call := awsCall{action: form.Get("Action"), form: form}
		if target := r.Header.Get("X-Amz-Target"); target != "" {
			call.action = path.Ext(target)[1:]
		}

		a.mu.Lock()
		a.calls = append(a.calls, call)
		denied := a.denied != "" && a.denied == call.action
		a.mu.Unlock()

		switch {
		case denied:
			w.WriteHeader(http.StatusForbidden)
			_, _ = io.WriteString(w,
				"<Response><Errors><Error><Code>UnauthorizedOperation</Code></Error></Errors></Response>")
		case call.action == "StartInstanceRefresh": // Moto 5.1 does not implement it
			_, _ = io.WriteString(w,
				"<StartInstanceRefreshResponse><StartInstanceRefreshResult/></StartInstanceRefreshResponse>")
		default:
			moto.ServeHTTP(w, r)
		}
	}
}

// startProvider starts one provider process for all commands, because starting it takes longer than a plan.
func (a *motoAccount) startProvider(t *testing.T) {
	t.Helper()
	pattern := os.Getenv("IAPMESH_AWS") + "/plugins/*/hashicorp/aws/*/linux_*/terraform-*"
	programs := must.Get(filepath.Glob(pattern))
	if len(programs) != 1 {
		t.Fatalf("AWS providers = %q, want one", programs)
	}

	out := a.start(t, programs[0], "-debug")
	harness.Eventually(t, machineWithin, "the provider listens", func() error {
		found := regexp.MustCompile(`TF_REATTACH_PROVIDERS='(.*)'`).FindStringSubmatch(out.String())
		if found == nil {
			return errors.New("the provider has not printed its address")
		}
		a.env = append(a.env, "TF_REATTACH_PROVIDERS="+found[1])
		return nil
	})
}

func (a *motoAccount) deny(action string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.denied = action
}

// takeCalls returns the API calls that were recorded since takeCalls was last called.
func (a *motoAccount) takeCalls() []awsCall {
	a.mu.Lock()
	defer a.mu.Unlock()
	calls := a.calls
	a.calls = nil
	return calls
}

// terraform runs a Terraform command, and returns its standard output.
func (a *motoAccount) terraform(ctx context.Context, args ...string) ([]byte, error) {
	var stdout, stderr bytes.Buffer
	cmd := exec.CommandContext(ctx, "terraform", args...)
	cmd.Dir, cmd.Env, cmd.Stdout, cmd.Stderr = a.dir, a.env, &stdout, &stderr
	if err := a.host.Start(cmd); err != nil {
		return nil, err
	}
	if err := cmd.Wait(); err != nil {
		return stdout.Bytes(), fmt.Errorf("terraform %s: %w: %s", args[0], err, &stderr)
	}
	return stdout.Bytes(), nil
}

// useModules installs the modules from a source tree, in place of the current modules.
func (a *motoAccount) useModules(t *testing.T, source string) {
	t.Helper()
	must.Do(t, os.RemoveAll(filepath.Join(a.dir, "modules")))
	copyModules(t, source, filepath.Join(a.dir, "modules"))
	_, err := a.terraform(t.Context(), "get")
	must.Do(t, err)
}

// plan saves a plan for the configuration with an override file. It returns no changes if the plan fails.
func (a *motoAccount) plan(t *testing.T, override string, flags ...string) (awsPlan, diagnostics) {
	t.Helper()
	harness.WriteFile(t, filepath.Join(a.dir, "override.tf"), override)
	out, err := a.terraform(t.Context(), slices.Concat([]string{"plan", "-json", "-out=plan"}, flags)...)
	found := diagnosticsIn(t, out)
	if err != nil {
		if len(found.errors) == 0 {
			t.Fatal(err)
		}
		return nil, found
	}

	out, err = a.terraform(t.Context(), "show", "-json", "plan")
	must.Do(t, err)
	var plan struct {
		Changes awsPlan `json:"resource_changes"`
	}
	must.Do(t, json.Unmarshal(out, &plan))
	return slices.DeleteFunc(plan.Changes, func(c awsChange) bool { return c.Mode != "managed" }), found
}

// apply applies the saved plan, and returns its API calls.
func (a *motoAccount) apply(t *testing.T) ([]awsCall, diagnostics) {
	t.Helper()
	a.takeCalls()
	out, err := a.terraform(t.Context(), "apply", "-json", "-parallelism=50", "plan")
	found := diagnosticsIn(t, out)
	if err != nil && len(found.errors) == 0 {
		t.Fatal(err)
	}

	awaitNextSecond(t)
	return a.takeCalls(), found
}
