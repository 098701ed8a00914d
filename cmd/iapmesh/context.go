package main

import (
	"io"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/internal/profile"
)

// cli is what all commands share: where they read and write, and the global flags.
type cli struct {
	stdin          io.Reader
	stdout, stderr io.Writer

	profileRef string
	output     string // table, json, yaml or csv
	wide       bool   // -o wide: a table with all columns
	names      bool   // -o name
	watching   bool   // the output is one of a series
	timeout    time.Duration

	wait        bool // of commands that change something: until every node has it
	waitTimeout time.Duration

	mayQuarantine bool     // proxies that lack a feature that the change uses
	quarantined   []string // their ids

	profile *profile.Profile // loaded once it is needed
	client  *profile.Client

	withoutLeader atomic.Bool              // a node has answered that knows no leader
	controlNodes  atomic.Pointer[[]string] // as the leader has named them; nil: as the profile has learned
}

func newCLI(stdin io.Reader, stdout, stderr io.Writer) *cli {
	return &cli{stdin: stdin, stdout: stdout, stderr: stderr}
}

func (c *cli) close() {
	if c.client != nil {
		_ = c.client.Close() // nothing is lost with it
	}
}

// configure completes a command tree: it adds the global flags, and makes every command check its arguments.
func (c *cli) configure(root *cobra.Command) {
	checkAllNeeds(root)
	root.SilenceErrors, root.SilenceUsage = true, true
	root.SetFlagErrorFunc(func(cmd *cobra.Command, err error) error {
		if words := cmd.Flags().Args(); cmd.HasSubCommands() && len(words) > 0 {
			return noCommand(cmd, words) // the flag is probably one of the command that was meant
		}
		return usageError{err}
	})

	f := root.PersistentFlags()
	f.StringVar(&c.profileRef, "profile", "",
		"profile, `FILE|NAME`: which mesh, and who you are (default $IAPMESH_PROFILE, or \"default\")")
	f.StringVarP(&c.output, "output", "o", "table",
		"output `FORMAT`: table, wide, json or yaml; of get, also name; of audit query, also csv")
	durationVar(f, &c.timeout, "timeout", 10*time.Second, "how long to wait for an answer")
	root.PersistentPreRunE = c.checkGlobalFlags
}

func (c *cli) checkGlobalFlags(cmd *cobra.Command, _ []string) error {
	switch c.output {
	case "table", "json", "yaml":
	case "wide":
		c.output, c.wide = "table", true
	case "name":
		if cmd.Name() != "get" {
			return usagef("-o name: only \"iapmesh get TYPE\" prints names: use table, wide, json or yaml here")
		}
		c.output, c.names = "table", true
	case "csv":
		if cmd.CommandPath() != "iapmesh audit query" {
			return usagef("-o csv: only \"iapmesh audit query\" prints CSV: use table, wide, json or yaml here")
		}
	default:
		return usagef("-o %.40q: want table, wide, json, yaml or name", c.output)
	}

	if c.timeout <= 0 {
		return usagef("--timeout %v: want a time above zero", c.timeout)
	}
	return nil
}
