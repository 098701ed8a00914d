package e2e_test

import (
	"fmt"
	"io"
	"net"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// The test presses Ctrl-C in a program that iapmesh connect runs.
func TestConnectKeepsTunnelOpenAfterCtrlCInTerminal(t *testing.T) {
	t.Parallel()
	m := harness.StartMesh(t)

	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	go func() {
		for c, err := l.Accept(); err == nil; c, err = l.Accept() {
			_, _ = io.WriteString(c, "hello")
			c.Close()
		}
	}()

	_, port, _ := net.SplitHostPort(l.Addr().String())
	harness.WriteFile(t, m.Dir+"/tcp.yaml", fmt.Sprintf("{kind: Route, name: tcp, hosts: [echo.localhost], "+
		"upstreams: [{url: 'tcp://%s'}], identity_providers: [dev], allow: [{authenticated: true}]}", l.Addr()))
	m.Run("apply", "-f", "tcp.yaml", "--wait")
	env := append(slices.Clone(m.Env), "SSL_CERT_FILE="+m.CAFile)
	m.Person("ana").SignsInCommandLine(m.In("eu-west"), "echo.localhost", env)

	cmd := exec.Command(harness.Binary(t), "connect", "echo.localhost:"+port, "--", "bash", "-c", `
		trap 'n=$((n + 1))' INT
		sh -c 'printf "Press: "; read -r line'
		echo "$(cat </dev/tcp/$IAPMESH_CONNECT_HOST/$IAPMESH_CONNECT_PORT) after $n"; exit 7`)
	cmd.Env = env
	term := harness.OpenTerminal(t, cmd)
	term.Awaits("Press")
	term.Types("\x03")
	if shown := term.Ends(7); !strings.Contains(shown, "hello after 1") {
		t.Errorf("terminal output = %q, want \"hello after 1\": one SIGINT, and a tunnel that still works", shown)
	}
}
