package e2e_test

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/modelcontextprotocol/go-sdk/auth"
	"github.com/modelcontextprotocol/go-sdk/mcp"
	"github.com/modelcontextprotocol/go-sdk/oauthex"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// mcpMesh is a development mesh with third-party MCP servers. The servers are in us-east, and clients
// connect to eu-west.
type mcpMesh struct {
	*harness.DevMesh
	programs string // the directory that `make mcp` fills
	direct   map[string]string
	ana      *harness.Person
}

// mcpUse is what a client observes when it lists the tools, and then calls one refused and one allowed
// tool.
type mcpUse struct {
	Revision, Refused, Allowed string
	Tools                      []string
}

// TestMCPInteropWorksWithOfficialClientsAndServers uses the official MCP clients, servers and conformance suite. `make e2e` runs some of the
// cases, and `make e2e-apps` runs all of them.
func TestMCPInteropWorksWithOfficialClientsAndServers(t *testing.T) {
	t.Parallel()
	m, all := startMCPMesh(t), os.Getenv("IAPMESH_APPS") != ""
	servers := map[string]struct{ host, allowed, refused, answer string }{
		"sample":     {"localhost", "whoami", "get_invoice", "ana@example.com"},
		"everything": {"everything.localhost", "echo", "get-sum", "Echo: hello"},
		"go":         {"go.localhost", "test_simple_text", "test_image_content", "simple text"},
	}

	for _, c := range []struct {
		client, revision, server string
		always                   bool
	}{
		{"client", "2026-07-28", "sample", true}, {"sdk", "2025-11-25", "everything", true},
		{"go", "2026-07-28", "go", true}, {"go", "2025-06-18", "everything", true},
		{"client", "2026-07-28", "go", false}, {"client", "2025-11-25", "everything", false},
		{"client", "2025-06-18", "everything", false}, {"sdk", "2025-11-25", "sample", false},
		{"go", "2025-11-25", "everything", false}, {"go", "2026-07-28", "sample", false},
		{"go", "2025-06-18", "sample", false},
	} {
		if !c.always && !all {
			continue
		}
		t.Run(c.client+" "+c.revision+" "+c.server, func(t *testing.T) {
			s := servers[c.server]
			var got mcpUse
			if c.client == "go" {
				got = m.useByGo(t, c.revision, m.address(s.host), s.allowed, s.refused)
			} else {
				out, err := m.node(t, m.script("client.mjs"), c.client, c.revision, m.address(s.host), s.allowed, s.refused)
				_, result, _ := strings.Cut(out, "\nresult ")
				if err := errors.Join(err, json.Unmarshal([]byte(result), &got)); err != nil {
					t.Fatalf("run the MCP client and parse its result: %v\n%s", err, out)
				}
			}
			if got.Revision != c.revision || !slices.Equal(got.Tools, []string{s.allowed}) ||
				!strings.Contains(got.Allowed, s.answer) ||
				!regexp.MustCompile(`^error: .*do not have access.*\(request \w{32}\)`).MatchString(got.Refused) {
				t.Errorf("client observed %+v; want revision %v, only the tool %v, an answer containing %q, and an access error for the refused tool",
					got, c.revision, s.allowed, s.answer)
			}
		})
	}

	t.Run("conformance 2026-07-28", func(t *testing.T) { m.conforms(t, "go", "--requirements", "2026-07-28") })
	if all {
		for _, revision := range []string{"2025-11-25", "2025-06-18"} {
			t.Run("conformance "+revision, func(t *testing.T) { m.conforms(t, "everything", "--spec-version", revision) })
		}
	}
	t.Run("conformance of authorization", func(t *testing.T) {
		out, err := m.node(t, m.installed("conformance"), "authorization", "--client-id", "iapmesh",
			"--port", harness.FreePort(t),
			"--url", m.In("eu-west").URL("go.localhost", ""), "--resource", m.address("go.localhost"))
		if results := mcpResults(out); err != nil || len(results) < 2 || !strings.Contains(out, " passed, 0 failed") {
			t.Errorf("authorization conformance suite: error %v, want at least 2 scenarios and no failures:\n%s", err, out)
		}
	})

	t.Run("records", m.recordsCalls)
	for _, route := range []string{"go", "everything"} {
		doctorSays(m.DevMesh, "of route "+route+" (upstreams), from us-east/us-east-1: it accepts a request")
	}
}

func (m *mcpMesh) recordsCalls(t *testing.T) {
	m.useByGo(t, "2025-11-25", m.address("everything.localhost"), "echo", "get-sum")
	harness.Eventually(t, harness.DoneWithin, "both nodes have recorded the user, client and tool", func() error {
		out, err := m.Try("query", "audit", "--limit", "0", "--user", m.ana.Username, "-o", "json")
		regions := map[string]bool{}
		for line := range strings.Lines(out) {
			var r struct {
				Record struct {
					Region string
					Detail struct{ Client, Tool string }
				}
			}
			if json.Unmarshal([]byte(line), &r) == nil && r.Record.Detail.Tool == "echo" && r.Record.Detail.Client != "" {
				regions[r.Record.Region] = true
			}
		}
		if len(regions) != 2 {
			return errors.Join(err, fmt.Errorf("only %v", regions))
		}
		return nil
	})
}

func startMCPMesh(t *testing.T) *mcpMesh {
	m := &mcpMesh{programs: os.Getenv("IAPMESH_MCP")}
	if _, err := os.Stat(m.installed("conformance")); err != nil {
		harness.Lacks(t, "the programs of MCP, which `make mcp` installs")
	}

	server := filepath.Join(t.TempDir(), "server")
	if out, err := exec.CommandContext(t.Context(), "go", "build", "-ldflags=-s -w", "-o", server,
		"github.com/modelcontextprotocol/go-sdk/conformance/everything-server").CombinedOutput(); err != nil {
		t.Fatalf("build the Go MCP server: %v\n%s", err, out)
	}

	m.DevMesh = harness.StartMesh(t)
	m.ana, m.direct = m.Person("ana"), map[string]string{"go": harness.FreeAddress(t), "everything": harness.FreeAddress(t)}
	_, port, _ := net.SplitHostPort(m.direct["everything"])
	harness.StartProcess(t, m.DevMesh, server, "-http", m.direct["go"])
	harness.StartProcess(t, m.DevMesh, "env", "-i", "PORT="+port, filepath.Join(m.programs, "node/bin/node"),
		"--import", m.script("loopback.mjs"), m.installed("server-everything"), "streamableHttp")
	harness.ListensOn(t, m.direct["go"], m.direct["everything"])

	var routes strings.Builder
	for name, tool := range map[string]string{"go": "test_simple_text", "everything": "echo"} {
		const route = "---\nkind: Route\nname: %s\nhosts: [%[1]s.localhost]\npath: /mcp\nmcp: {}\nhost: upstream\n" +
			"identity_providers: [dev]\nupstreams: [{url: 'http://%s', region: us-east}]\nallow: [%s]\n"
		fmt.Fprintf(&routes, route, name, m.direct[name], "{emails: [ana@example.com], tools: ["+tool+"]}")
		fmt.Fprintf(&routes, route, "open-"+name, m.direct[name], "{anyone: true}") // the conformance suite sends no token
	}

	if err := os.WriteFile(filepath.Join(m.Dir, "others.yaml"), []byte(routes.String()), 0o600); err != nil {
		t.Fatal(err)
	}
	m.Run("apply", "-f", "mcp.yaml") // as the output of iapmesh dev instructs
	m.Run("apply", "-f", "others.yaml", "--wait")

	for _, host := range []string{"open-go.localhost", "open-everything.localhost"} {
		harness.Eventually(t, harness.ReadyWithin, host+" has a certificate and a server", func() error {
			res, err := m.ana.Browser.Get(t.Context(), m.address(host))
			if err == nil && res.StatusCode >= http.StatusInternalServerError {
				err = errors.New(res.Status)
			}
			return err
		})
	}
	return m
}

func (m *mcpMesh) address(host string) string { return m.In("eu-west").URL(host, "/mcp") }

func (m *mcpMesh) installed(name string) string {
	return filepath.Join(m.programs, "node_modules/@modelcontextprotocol", name, "dist/index.js")
}

// script copies one of the test's scripts next to the installed npm packages, so that it can import them,
// and returns its path.
func (m *mcpMesh) script(name string) string {
	text, err := os.ReadFile(filepath.Join("mcp", name))
	path := filepath.Join(m.programs, name)
	if have, _ := os.ReadFile(path); err == nil && !slices.Equal(have, text) {
		err = os.WriteFile(path, text, 0o600)
	}
	if err != nil {
		m.T.Errorf("copy the test script: %v", err)
	}
	return path
}

// node runs a Node.js program and returns its output. Ana grants consent at each authorization URL that the
// program prints.
func (m *mcpMesh) node(t *testing.T, args ...string) (string, error) {
	ctx, cancel := context.WithTimeout(t.Context(), harness.ReadyWithin)
	defer cancel()
	cmd := exec.CommandContext(ctx, filepath.Join(m.programs, "node/bin/node"),
		append([]string{"--import", m.script("loopback.mjs")}, args...)...)
	said := &harness.Output{}
	cmd.Env, cmd.Dir, cmd.Stderr = []string{"NODE_EXTRA_CA_CERTS=" + m.CAFile, "NO_COLOR=1"}, t.TempDir(), said
	stdout, _ := cmd.StdoutPipe()
	if err := cmd.Start(); err != nil {
		return "", err
	}

	for lines := bufio.NewScanner(stdout); lines.Scan(); {
		fmt.Fprintln(said, lines.Text())
		address := strings.TrimPrefix(lines.Text(), "open ")
		if strings.HasPrefix(address, "https://") && strings.Contains(address, "code_challenge=") {
			if err := m.allows(ctx, address); err != nil {
				fmt.Fprintln(said, "ana's browser:", err)
				cancel()
			}
		}
	}

	err := cmd.Wait()
	return said.String(), err
}

// allows has ana grant consent to a client, and delivers the authorization code to the client's redirect
// URI.
func (m *mcpMesh) allows(ctx context.Context, address string) error {
	back, err := m.consents(ctx, address)
	if err == nil {
		err = harness.AwaitListener(ctx, back.Host) // the conformance suite prints the URL before it starts listening
	}
	if err == nil {
		_, err = m.ana.Browser.Get(ctx, back.String())
	}
	return err
}

// consents signs ana in and has her grant consent to the client. It returns the URL to which her browser is
// redirected.
func (m *mcpMesh) consents(ctx context.Context, address string) (*url.URL, error) {
	page, err := m.ana.Browser.SignIn(ctx, address, m.ana.Username, m.ana.Password)
	if err != nil {
		return nil, err
	}

	at := page.Request.URL
	r, _ := http.NewRequestWithContext(ctx, http.MethodPost, at.String(), strings.NewReader("answer=allow"))
	r.Header = http.Header{"Origin": {"https://" + at.Host}, "Content-Type": {"application/x-www-form-urlencoded"}}
	res, err := m.ana.API.Do(r)
	if err != nil {
		return nil, err
	}

	defer res.Body.Close()
	if res.StatusCode != http.StatusSeeOther {
		return nil, fmt.Errorf("%s answers %s, and then %s", at.Path, page.Status, res.Status)
	}
	return res.Location()
}

func (m *mcpMesh) useByGo(t *testing.T, revision, address, allowed, refused string) mcpUse {
	ctx, cancel := context.WithTimeout(t.Context(), harness.RequestWithin)
	defer cancel()
	client := dev.Client(dev.Config{CA: m.Roots})
	defer client.CloseIdleConnections()

	handler, err := auth.NewAuthorizationCodeHandler(&auth.AuthorizationCodeHandlerConfig{
		Client: client,
		DynamicClientRegistrationConfig: &auth.DynamicClientRegistrationConfig{
			Metadata: &oauthex.ClientRegistrationMetadata{RedirectURIs: []string{"http://127.0.0.1:3000/callback"}}},
		AuthorizationCodeFetcher: func(ctx context.Context, a *auth.AuthorizationArgs) (*auth.AuthorizationResult, error) {
			back, err := m.consents(ctx, a.URL) // read the code from the redirect URL without opening it
			if err != nil {
				return nil, err
			}
			q := back.Query()
			return &auth.AuthorizationResult{Code: q.Get("code"), State: q.Get("state"), Iss: q.Get("iss")}, nil
		},
	})
	if err != nil {
		t.Fatal(err)
	}

	s, err := mcp.NewClient(&mcp.Implementation{Name: "test", Version: "1"}, nil).Connect(ctx,
		&mcp.StreamableClientTransport{Endpoint: address, HTTPClient: client, OAuthHandler: handler},
		&mcp.ClientSessionOptions{ProtocolVersion: revision})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()

	use := mcpUse{Revision: s.InitializeResult().ProtocolVersion}
	for tool, err := range s.Tools(ctx, nil) {
		if err != nil {
			t.Fatal(err)
		}
		use.Tools = append(use.Tools, tool.Name)
	}

	call := func(name string) string {
		params := &mcp.CallToolParams{Name: name}
		if name == "echo" {
			params.Arguments = map[string]string{"message": "hello"}
		}
		res, err := s.CallTool(ctx, params)
		if err != nil {
			return "error: " + err.Error()
		}
		text, _ := json.Marshal(res.Content)
		return string(text)
	}

	use.Refused = call(refused) // the connection must stay usable after a refusal
	use.Allowed = call(allowed)
	return use
}

// conforms runs the conformance suite with and without the mesh and compares the results, because no server
// passes every scenario.
func (m *mcpMesh) conforms(t *testing.T, server string, flags ...string) {
	run := func(address string) (map[string]string, string) {
		out, _ := m.node(t, append([]string{m.installed("conformance"), "server", "--url", address}, flags...)...)
		results := mcpResults(out)
		// This scenario is meant for servers on localhost without TLS. The tests in node/proxy cover a wrong Host
		// and a wrong Origin.
		delete(results, "dns-rebinding-protection")
		return results, harness.Tail(out, 100)
	}

	want, said := run("http://" + m.direct[server] + "/mcp")
	if !strings.HasSuffix(want["tools-list"], " passed, 0 failed") {
		t.Fatalf("the tools-list scenario fails even without the mesh:\n%s", said)
	}

	got, said := run(m.address("open-" + server + ".localhost"))
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("conformance results differ (-without the mesh +with the mesh):\n%s\n%s", diff, said)
	}
	t.Logf("compared %d conformance scenarios", len(got))
}

// mcpResults parses the conformance suite's summary into a result per scenario.
func mcpResults(out string) map[string]string {
	results := map[string]string{}
	for _, m := range regexp.MustCompile(`(?m)^[✓✗] (\S+): (\d+ passed, \d+ failed)`).FindAllStringSubmatch(out, -1) {
		results[m[1]] = m[2]
	}
	return results
}
