package hostcmd

import (
	"bytes"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestReloadKeepsFlagOverrides(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "node.yaml")
	must.Do(t, os.WriteFile(file, []byte("name: first\n"), 0o600))
	flags, cmd := nodeFlags{joins: true}, &cobra.Command{}
	flags.register(cmd)
	must.Do(t, cmd.ParseFlags([]string{"--config", file, "--region", "eu-west"}))
	reload := flags.reloader()

	must.Do(t, os.WriteFile(file, []byte("name: second\nregion: us-east\n"), 0o600))
	c, err := reload()
	if err != nil || c.Name != "second" || c.Region != "eu-west" {
		t.Errorf("reload: name = %q, region = %q, error %v; want name second from the file and region eu-west from the flag",
			c.Name, c.Region, err)
	}

	flags.file = "-"
	if flags.reloader() != nil {
		t.Error("got a reloader for --config -, want none because stdin cannot be read twice")
	}
}

func TestRunningAsRootInAnotherUsersDataDirLogsWarning(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	var log bytes.Buffer
	logger := slog.New(slog.NewTextHandler(&log, nil))

	warnIfRoot(logger, dir)
	if log.Len() > 0 {
		t.Errorf("log for the user's own data directory = %s, want no warning", &log)
	}

	if os.Geteuid() != 0 || os.Chown(dir, 54321, 54321) != nil {
		t.Skip("only root can change the owner of a directory")
	}
	warnIfRoot(logger, dir)
	if !strings.Contains(log.String(), "chown -R 54321 "+dir) {
		t.Errorf("log for another user's data directory = %q, want a warning that suggests chown -R 54321", &log)
	}
}

func TestUneditedPackageConfigErrorSuggestsSetup(t *testing.T) {
	t.Parallel()
	for name, newCommand := range map[string]func(*cli.Context) *cobra.Command{
		"check": NewCheckCommand, "run": NewRunCommand,
	} {
		var out bytes.Buffer
		cmd := newCommand(cli.New(strings.NewReader(""), &out, &out))
		cmd.SilenceUsage = true
		cmd.SetErr(&out)
		cmd.SetArgs([]string{"--config", "../../../../deploy/package/node.yaml"})

		err := cmd.ExecuteContext(t.Context())
		if got := out.String(); err == nil || !strings.Contains(got, "sudo iapmesh setup") || strings.Contains(got, "lower-case") {
			t.Errorf("%s: error %v, want a failure that suggests sudo iapmesh setup and has no \"lower-case\" validation error:\n%s",
				name, err, got)
		}
	}
}
