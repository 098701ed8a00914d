//go:build linux

package harness

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os/exec"
	"regexp"
	"strings"

	"github.com/iapmesh/iapmesh/dev"
)

// SignsInCommandLine runs iapmesh login with the given environment, and confirms the sign-in in the
// person's browser.
func (p *Person) SignsInCommandLine(here Region, host string, env []string) {
	p.T.Helper()
	p.SignsInWith(Binary(p.T), here, host, env)
}

// SignsInWith is like SignsInCommandLine, but runs the given binary.
func (p *Person) SignsInWith(program string, here Region, host string, env []string) {
	p.T.Helper()
	Eventually(p.T, DoneWithin, "the certificate names the new hosts", func() error {
		_, err := p.Tries(here, host, "/")
		return err
	})

	at := strings.TrimPrefix(here.URL(host, ""), "https://")
	cmd := exec.Command(program, "login", at, "--no-browser")
	cmd.Env, cmd.Dir = env, p.Mesh.Dir
	code, err := cmd.StdinPipe()
	shown, shownErr := cmd.StderrPipe()
	if err = errors.Join(err, shownErr, cmd.Start()); err != nil {
		p.T.Fatal(err)
	}

	address, lines := "", bufio.NewScanner(shown)
	for address == "" && lines.Scan() {
		if line := strings.TrimSpace(lines.Text()); strings.HasPrefix(line, "https://") {
			address = line
		}
	}

	page, err := p.Browser.SignIn(p.T.Context(), address, p.Username, p.Password)
	if err != nil {
		p.T.Fatal(err)
	}
	forms, err := dev.Forms(page)
	if err != nil || len(forms) != 1 {
		p.T.Fatalf("found %d forms at %s (error %v), want 1", len(forms), page.Request.URL, err)
	}
	page, err = p.Browser.Submit(p.T.Context(), page, forms[0], nil)
	if err != nil || page.StatusCode != http.StatusOK {
		p.T.Fatalf("confirm the sign-in: response %v, error %v; want status 200", page, err)
	}

	text, err := io.ReadAll(page.Body)
	found := regexp.MustCompile(`<code id="copy">(.*)</code>`).FindSubmatch(text)
	if err != nil || found == nil {
		p.T.Fatalf("found no sign-in code in the page %s (error %v)", text, err)
	}

	fmt.Fprintf(code, "%s\n", found[1])
	var printed []string
	for lines.Scan() {
		printed = append(printed, lines.Text())
	}
	if err := cmd.Wait(); err != nil {
		p.T.Fatalf("iapmesh login: %v\n%s", err, strings.Join(printed, "\n"))
	}
}
