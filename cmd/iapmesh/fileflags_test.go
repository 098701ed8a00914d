package main

import (
	"bytes"
	"io"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
)

const (
	pastedKey     = "MC4CAQAwBQYDK2VwBCIEIHk7u3mZq0Rb1xTnE9vWdxLpA4sYc2JgF8hXe5oKiUt"
	pastedProfile = "{\n  \"name\": \"ana\",\n  \"key\": \"-----BEGIN PRIVATE KEY-----\\n" + pastedKey + "\\n"
)

// failureOf runs a command that must fail, and returns its output.
func failureOf(t *testing.T, args ...string) string {
	t.Helper()
	var out bytes.Buffer
	if run(t.Context(), args, strings.NewReader(""), &out, &out) == 0 {
		t.Errorf("iapmesh %q succeeded, want it to fail", args)
	}
	return out.String()
}

func wantRefusedContents(t *testing.T, args ...string) {
	t.Helper()
	if got := failureOf(t, args...); strings.Contains(got, pastedKey[:16]) || !strings.Contains(got, "not shown") {
		t.Errorf("iapmesh %q printed %q, want a refusal without the key", args, got)
	}
}

// The product guards a flag if its help text has the placeholder FILE. The test selects flags by name
// instead, so that it catches a missing placeholder.
func TestEveryFileFlagRefusesPastedContents(t *testing.T) {
	t.Parallel()
	root := newRootCommand(cli.New(strings.NewReader(""), io.Discard, io.Discard))
	named := []string{"profile-out", "key-out", "tls-key", "console-key", "config"}

	checked := 0
	var walk func(*cobra.Command)
	walk = func(cmd *cobra.Command) {
		cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
			if !strings.HasSuffix(f.Name, "file") && !slices.Contains(named, f.Name) {
				return
			}

			checked++
			args := append(strings.Fields(cmd.CommandPath())[1:], "--"+f.Name, pastedProfile)
			if _, err := cli.RefuseFileContents(root, args); err == nil {
				t.Errorf("%s --%s accepts a file's contents, want only a path", cmd.CommandPath(), f.Name)
			}
		})
		for _, sub := range cmd.Commands() {
			walk(sub)
		}
	}
	walk(root)

	if checked == 0 {
		t.Error("found no file flags to check, want at least one")
	}
}

func TestFileContentsPassedAsPathAreNotPrinted(t *testing.T) {
	t.Parallel()
	wantRefusedContents(t, "status", "--profile", pastedProfile)
	wantRefusedContents(t, "--profile="+pastedKey, "status")
	wantRefusedContents(t, append([]string{"status", "--profile"}, strings.Fields(pastedProfile)...)...)
	wantRefusedContents(t, "set", "secret", "api", "--file", pastedKey)
	wantRefusedContents(t, "check", pastedProfile)
	wantRefusedContents(t, "validate", "-f", pastedProfile)
	wantRefusedContents(t, "run", "--join-key-env", pastedKey)
}

func TestFileContentsInEnvironmentAreNotPrinted(t *testing.T) {
	t.Setenv("IAPMESH_PROFILE", pastedProfile)
	wantRefusedContents(t, "status")
	wantRefusedContents(t, "admin", "login", "console.localhost:1")

	t.Setenv("IAPMESH_JOIN_TOKEN_FILE", pastedKey)
	wantRefusedContents(t, "run")
}

func TestErrorsIncludeOrdinaryPaths(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "missing.json")

	if got := failureOf(t, "status", "--profile", path); !strings.Contains(got, path) {
		t.Errorf("output = %q, want the path %s", got, path)
	}
}

func TestArgumentsAfterDoubleDashAreNotChecked(t *testing.T) {
	t.Parallel()
	root := newRootCommand(cli.New(strings.NewReader(""), io.Discard, io.Discard))

	args := []string{"connect", "db.example.com:5432", "--", "client", pastedProfile, "--token-file", pastedKey}
	if _, err := cli.RefuseFileContents(root, args); err != nil {
		t.Errorf("RefuseFileContents = %v, want nil", err)
	}
}
