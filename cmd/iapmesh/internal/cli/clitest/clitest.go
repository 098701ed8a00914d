// Package clitest provides helpers for testing a group of commands without the root command.
package clitest

import (
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
)

// Render returns a table as a user sees it, without colors.
func Render(t *testing.T, draw func(*cli.Table)) string {
	t.Helper()
	var out strings.Builder
	table := cli.NewTable(&out)
	draw(table)
	if err := table.Flush(&out); err != nil {
		t.Fatal(err)
	}
	return out.String()
}

// NewContext returns a command context that uses profile p, reads the given stdin and writes its output to
// the test log.
func NewContext(t *testing.T, p *profile.Profile, stdin string) *cli.Context {
	t.Helper()
	path, err := p.Save(filepath.Join(t.TempDir(), "admin.json"))
	if err != nil {
		t.Fatal(err)
	}

	c := cli.New(strings.NewReader(stdin), t.Output(), t.Output())
	c.ProfileRef, c.Output, c.Timeout = path, "table", 3*time.Minute
	t.Cleanup(c.Close)
	return c
}
