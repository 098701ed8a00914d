package e2e_test

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// TestMCPInteropWithToolRuleExposesOnlyAllowedTools connects the MCP Inspector and mcp-remote for a user who may use two tools of a server
// that declares all capabilities.
func TestMCPInteropWithToolRuleExposesOnlyAllowedTools(t *testing.T) {
	t.Parallel()
	clients := os.Getenv("IAPMESH_MCP_CLIENTS")
	if clients == "" {
		t.Skip("make e2e-apps runs this test")
	}

	m := startMCPMesh(t)
	route := "{kind: Route, name: few, hosts: [few.localhost], path: /mcp, mcp: {}, host: upstream, " +
		"identity_providers: [dev], upstreams: [{url: 'http://" + m.direct["everything"] + "', region: us-east}], " +
		"allow: [{emails: [ana@example.com], tools: [echo, simulate-research-query]}]}"
	if err := os.WriteFile(filepath.Join(m.Dir, "few.yaml"), []byte(route), 0o600); err != nil {
		t.Fatal(err)
	}
	m.Run("apply", "-f", "few.yaml", "--wait")
	harness.Eventually(t, harness.ReadyWithin, "the host has a certificate", func() error {
		_, err := m.ana.Browser.Get(t.Context(), m.address("few.localhost"))
		return err
	})

	t.Run("Inspector", func(t *testing.T) {
		m.inspects(t, filepath.Join(clients, "node_modules/@modelcontextprotocol/inspector/clients/launcher/build/index.js"))
	})
	t.Run("mcp-remote", func(t *testing.T) { m.bridges(t, filepath.Join(clients, "node_modules/mcp-remote/dist/proxy.js")) })
}

// program returns a command that runs an MCP client with its own home directory and without opening a
// browser.
func (m *mcpMesh) program(t *testing.T, args ...string) *exec.Cmd {
	ctx, cancel := context.WithTimeout(t.Context(), harness.ReadyWithin)
	t.Cleanup(cancel)
	cmd := exec.CommandContext(ctx, filepath.Join(m.programs, "node/bin/node"),
		append([]string{"--import", m.script("loopback.mjs")}, args...)...)
	cmd.Dir = t.TempDir()
	cmd.Env = []string{"NODE_EXTRA_CA_CERTS=" + m.CAFile, "NO_COLOR=1", "HOME=" + cmd.Dir, "BROWSER=/bin/true",
		"MCP_INSPECTOR_SECRET_STORE=memory"}
	return cmd
}

// inspects runs the MCP Inspector with a ready-made token, because its CLI only signs in from a terminal.
func (m *mcpMesh) inspects(t *testing.T, inspector string) {
	at, verifier := m.In("eu-west").URL("few.localhost", "/.iapmesh/oauth/"), oauth2.GenerateVerifier()
	c := oauth2.Config{ClientID: "iapmesh", RedirectURL: "http://127.0.0.1:3000/callback",
		Endpoint: oauth2.Endpoint{AuthURL: at + "authorize", TokenURL: at + "token"}}
	back, err := m.consents(t.Context(), c.AuthCodeURL("s", oauth2.S256ChallengeOption(verifier),
		oauth2.SetAuthURLParam("resource", m.address("few.localhost"))))
	if err != nil {
		t.Fatal(err)
	}

	tokens, err := c.Exchange(context.WithValue(t.Context(), oauth2.HTTPClient, m.ana.API), back.Query().Get("code"),
		oauth2.VerifierOption(verifier))
	if err != nil {
		t.Fatal(err)
	}

	config := filepath.Join(t.TempDir(), "servers.json")
	if err := os.WriteFile(config, fmt.Appendf(nil, `{"mcpServers":{"few":{"type":"http","url":%q,`+
		`"headers":{"Authorization":"Bearer %s"}}}}`, m.address("few.localhost"), tokens.AccessToken), 0o600); err != nil {
		t.Fatal(err)
	}

	for method, want := range map[string]string{
		"tools/call --tool-name echo --tool-arg message=hello": "Echo: hello",
		"resources/list": `"resources": []`,
		"prompts/list":   `"prompts": []`,
	} {
		args := append([]string{inspector, "--cli", "--config", config, "--server", "few", "--method"},
			strings.Fields(method)...)
		if out, err := m.program(t, args...).CombinedOutput(); err != nil || !strings.Contains(string(out), want) {
			t.Errorf("Inspector --method %s: error %v, want %s in the output:\n%s", method, err, want, out)
		}
	}
}

// bridges has mcp-remote sign in, and then talks to it over stdio as a desktop application does.
func (m *mcpMesh) bridges(t *testing.T, remote string) {
	cmd, said := m.program(t, remote, m.address("few.localhost"), harness.FreePort(t), "--host", "127.0.0.1"), &harness.Output{}
	stdin, _ := cmd.StdinPipe()
	stdout, _ := cmd.StdoutPipe()
	stderr, _ := cmd.StderrPipe()
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}

	read := make(chan struct{})
	defer func() {
		_ = cmd.Process.Kill()
		<-read
		_ = cmd.Wait()
	}()
	go func() {
		defer close(read)
		for lines := bufio.NewScanner(stderr); lines.Scan(); {
			fmt.Fprintln(said, lines.Text())
			if strings.HasPrefix(lines.Text(), "https://") && strings.Contains(lines.Text(), "code_challenge=") {
				fmt.Fprintln(said, "ana's browser:", m.allows(t.Context(), lines.Text()))
			}
		}
	}()

	answers, id := json.NewDecoder(stdout), 0
	ask := func(method, params, want string) []byte {
		id++
		fmt.Fprintf(stdin, `{"jsonrpc":"2.0","id":%d,"method":%q,"params":%s}`+"\n", id, method, params)
		for {
			var a struct{ Result, Error json.RawMessage }
			if err := answers.Decode(&a); err != nil {
				t.Fatalf("read the response to %s: %v\n%s", method, err, said)
			}
			if a.Result == nil && a.Error == nil { // a notification
				continue
			}
			if !strings.Contains(string(a.Result), want) {
				t.Fatalf("response to %s = %s%s, want a result containing %s", method, a.Result, a.Error, want)
			}
			return a.Result
		}
	}

	hello := ask("initialize", `{"protocolVersion":"2025-11-25","capabilities":{},"clientInfo":{"name":"a","version":"1"}}`,
		`"tasks"`)
	if strings.Contains(string(hello), `"logging":`) {
		t.Errorf("initialize result declares the logging capability, want it removed: %s", hello)
	}
	fmt.Fprintln(stdin, `{"jsonrpc":"2.0","method":"notifications/initialized"}`)
	ask("resources/list", "{}", `"resources":[]`)
	ask("prompts/list", "{}", `"prompts":[]`)

	var started struct{ Task struct{ TaskID string } }
	if err := json.Unmarshal(ask("tools/call", `{"name":"simulate-research-query","arguments":{"topic":"bees"},"task":{}}`,
		"taskId"), &started); err != nil {
		t.Fatal(err)
	}
	task := fmt.Sprintf(`{"taskId":%q}`, started.Task.TaskID)
	ask("tasks/get", task, `"status"`)
	ask("tasks/result", task, "bees")
}
