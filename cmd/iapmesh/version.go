package main

import (
	"cmp"
	"runtime"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/version"
)

// programVersion is the output of "iapmesh version -o json".
type programVersion struct {
	Version  string `json:"version"`
	Commit   string `json:"commit"`
	Modified bool   `json:"modified"`
	Go       string `json:"go"`
	OS       string `json:"os"`
	Arch     string `json:"arch"`
}

func thisProgram() programVersion {
	b := version.Current()
	return programVersion{Version: b.Version, Commit: cmp.Or(b.Commit, "unknown"), Modified: b.Modified,
		Go: runtime.Version(), OS: runtime.GOOS, Arch: runtime.GOARCH}
}

// versionOfFlag returns the text that --version prints after "iapmesh version ". As in the version command,
// the commit comes last because scripts parse the preceding words by position.
func versionOfFlag() string {
	v := thisProgram()
	return v.Version + " commit " + v.Commit
}

func newVersionCommand(c *cli.Context) *cobra.Command {
	return &cobra.Command{
		Use: "version", Short: "Print the version and the commit of this program",
		Long: `Print the version and the commit of this program. "iapmesh status -o wide" shows the versions of nodes.

A release has a version such as v0.3.0. A build between that release and the next has v0.3.1-0.TIME-COMMIT.
"+dirty" means that the source had changes that were not committed. The commit is unknown if the source was
not in a git repository.`,
		Example: "  iapmesh version\n  iapmesh version -o json",
		RunE: func(*cobra.Command, []string) error {
			v := thisProgram()
			return c.Print(v, func(t *cli.Table) {
				t.Line("iapmesh %s (%s, %s/%s) commit %s", v.Version, v.Go, v.OS, v.Arch, v.Commit)
			})
		},
	}
}
