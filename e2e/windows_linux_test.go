package e2e_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// TestWindowsUnderWineCLIWorksWithSSHAndPostgresClients runs the Windows build under Debian's Wine, together with the Linux versions of ssh
// and pgx.
func TestWindowsUnderWineCLIWorksWithSSHAndPostgresClients(t *testing.T) {
	if os.Getenv("IAPMESH_APPS") == "" {
		t.Skip("make e2e-apps runs this test")
	}
	wine := installWine(t)
	t.Run("ssh", func(t *testing.T) {
		s := startSSHStory(t, "  - {services: [ci]}\n---\n{kind: Service, name: ci}\n")
		here, windows := s.In("eu-west"), wine.program(t, s.DevMesh, sshHost)
		host := strings.TrimPrefix(here.URL(sshHost, ""), "https://")
		s.fails(windows+" status", `unknown command "status"`)
		s.fails(windows+" token "+host, "iapmesh login")

		s.Person("ana").SignsInCommandLine(here, sshHost, s.env)
		for command, want := range map[string]string{
			"token " + host:                        `^[\w-]+\.[\w-]+\.[\w-]+$`,
			"kubeconfig " + host:                   `command: "Z:\\\\.*\\\\iapmesh.exe"`,
			"ssh-config " + sshHost + ":" + s.port: `(?s)"Z:/.*/iapmesh.exe" connect %h:%p\n.*UserKnownHostsFile "C:/users/`,
		} {
			if out := s.does(windows + " " + command); !regexp.MustCompile(want).MatchString(out) {
				t.Errorf("output of %s = %q, want a match for %s", command, out, want)
			}
		}

		ssh := "ssh -o ProxyCommand='" + windows + " connect %h:%p' " + deploy
		s.does("head -c 5M /dev/urandom >up; " + ssh + " cat <up >down; cmp up down")

		s.does("iapmesh issue key --service ci --key-out ci.key --wait; " + windows + " token " + host + " --key-file ci.key")
		s.does("chmod 644 ci.key") // Wine maps this to read access for Everyone
		s.fails(windows+" token "+host+" --key-file ci.key", `run icacls "ci.key"`)
		s.does(windows + " login --sign-out")
		s.fails(ssh+" true", "iapmesh login")

		// With a console, parallel commands share one sign-in. Wine passes the URL to xdg-open.
		d := &developer{sshStory: s, browser: openBrowser(t, s.DevMesh, "chromium-headless-shell")}
		d.recordsTabs()
		s.write("tokens.sh", `for i in 1 2 3; do AT_DESK=yes `+windows+` token `+host+` >token$i & done; wait`)
		term := s.opensTerminal("sh tokens.sh")
		d.confirmsSignIn()
		<-term.ended
		s.prints(`cat token1 token2 token3 | grep -c '^ey'; wc -l <tabs`, "3\n1")
	})
	t.Run("postgres", func(t *testing.T) {
		s := startPostgresStory(t, debianPostgres(t))
		windows := wine.program(t, s.mesh, postgresHost)
		ana := &postgresUser{s, s.signsIn("ana")}
		_, to := ana.listens()
		var role string
		if err := s.connects(to+" user=reader").QueryRow(t.Context(), "SELECT current_user").Scan(&role); role != "reader" {
			t.Errorf("current_user = %q, error %v; want reader", role, err)
		}

		cmd := exec.Command(windows, "connect", postgresHost+":"+s.port, "--", "cmd", "/c", "echo %PGHOST% %PGPASSWORD%& exit 3")
		cmd.Env = ana.env
		if out, err := cmd.Output(); cmd.ProcessState.ExitCode() != 3 || !regexp.MustCompile(`^127.0.0.1 \w{20}`).Match(out) {
			t.Errorf("output of a program under iapmesh connect = %q, error %v; want the host and password, and exit status 3",
				out, err)
		}
	})
}

// wineDir is a directory that holds iapmesh.exe and the DLL that it needs under Wine.
type wineDir string

func installWine(t *testing.T) wineDir {
	t.Helper()
	for _, name := range []string{"wine", "x86_64-w64-mingw32-ld"} {
		if _, err := exec.LookPath(name); err != nil {
			harness.Lacks(t, "wine, wine64 and binutils-mingw-w64-x86-64")
		}
	}

	dir := t.TempDir()
	// Go needs ProcessPrng from Windows 10, which Wine 8 lacks. Forward it to an equivalent older function.
	harness.WriteFile(t, dir+"/random.def", "EXPORTS\nProcessPrng = advapi32.SystemFunction036\n")
	build := exec.Command("sh", "-ec", `GOOS=windows GOARCH=amd64 go build -o "$0" ../cmd/iapmesh
		x86_64-w64-mingw32-ld --shared --entry 0 -o "$0/bcryptprimitives.dll" "$0/random.def"`, dir)
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("build for Windows: %v\n%s", err, out)
	}
	return wineDir(dir)
}

// program returns a script that runs iapmesh.exe in a fresh Wine prefix, which trusts the mesh's CA and
// resolves its hosts. From now on, harness.Binary returns this script too.
func (w wineDir) program(t *testing.T, m *harness.DevMesh, host string) string {
	t.Helper()
	dir := t.TempDir()
	harness.WriteFile(t, dir+"/hosts", "127.0.0.1 localhost "+host+" "+m.Hosts.SignIn+"\n")
	// Without the overrides, Wine would download a browser and .NET.
	env := "export WINEPREFIX=" + dir + "/prefix WINEDEBUG=-all WINEDLLOVERRIDES=mscoree,mshtml= DISPLAY= CI=\n" +
		`[ -n "$AT_DESK" ] || CI=true` + "\n"
	script := filepath.Join(dir, "windows")
	text := "#!/bin/sh\n" + env + `exec unshare --mount sh -ec 'mount --bind ` + dir + `/hosts /etc/hosts
		mount --bind ` + m.CAFile + ` /etc/ssl/certs/ca-certificates.crt; exec wine "$@"' wine ` + string(w) + `/iapmesh.exe "$@"`
	if err := os.WriteFile(script, []byte(text), 0o700); err != nil {
		t.Fatal(err)
	}

	// Start wineserver now: it outlives the first program, and would otherwise keep that program's output
	// open.
	start := env + `mkdir "$WINEPREFIX"; wineserver -p; wineboot -i; cp "$0/bcryptprimitives.dll" "$WINEPREFIX/drive_c/windows/system32"`
	t.Cleanup(func() { _ = exec.Command("sh", "-c", env+"wineserver -k; wineserver -w").Run() })
	if err := exec.Command("sh", "-ec", start, string(w)).Run(); err != nil {
		t.Fatalf("start Wine: %v", err)
	}

	t.Setenv(harness.BinaryVariable, script)
	return script
}
