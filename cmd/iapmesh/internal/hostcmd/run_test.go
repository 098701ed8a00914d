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
	"github.com/iapmesh/iapmesh/internal/testkit/must"
)

func TestReloadKeepsTheFlags(t *testing.T) {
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
		t.Errorf("got node %q in %q: %v", c.Name, c.Region, err)
	}

	flags.file = "-"
	if flags.reloader() != nil {
		t.Error("standard input would be read twice")
	}
}

func TestRootIsWarnedInAnotherUsersDataDir(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	var log bytes.Buffer
	logger := slog.New(slog.NewTextHandler(&log, nil))

	warnIfRoot(logger, dir)
	if log.Len() > 0 {
		t.Errorf("in the user's own directory: %s", &log)
	}

	if os.Geteuid() != 0 || os.Chown(dir, 54321, 54321) != nil {
		t.Skip("only root can give a directory away")
	}
	warnIfRoot(logger, dir)
	if !strings.Contains(log.String(), "chown -R 54321 "+dir) {
		t.Errorf("got %q", &log)
	}
}

func TestPackageSamplePointsToSetup(t *testing.T) {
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
			t.Errorf("%s: %v\n%s", name, err, got)
		}
	}
}
