package cli

import (
	"context"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/release/compat"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Context holds what all commands share: their input and output, the global flags, and the connection to
// the mesh.
type Context struct {
	Stdin          io.Reader
	Stdout, Stderr io.Writer

	noteMu sync.Mutex // serializes Note, which a WaitNotice calls from its own goroutine

	Args []string // the command line, without the program's name

	ProfileRef string
	Output     string // table, json, yaml or csv
	Wide       bool   // -o wide: a table with all columns
	NamesOnly  bool   // -o name
	Watching   bool   // the output is part of a stream of results
	Timeout    time.Duration

	wait        bool // --wait: wait until the change is in force on every node
	waitTimeout time.Duration
	progress    string // the progress that --wait printed last

	// AwaitChange, if not nil, does the work of AwaitRollout for this command.
	AwaitChange func(context.Context, *iapmeshv1.Rollout) error

	mayQuarantine bool     // --quarantine-outdated is set
	quarantined   []string // IDs of the proxies that this command has quarantined

	Profile *profile.Profile // loaded on first use
	Client  *profile.Client

	outcomes outcomes

	WithoutLeader atomic.Bool // set once a node without a leader has responded
	// ControlNodes holds the addresses reported by the leader. If nil, the addresses that the profile has
	// learned apply.
	ControlNodes atomic.Pointer[[]string]
}

// New returns the context for one command line. [Context.Configure] binds the global flags to it.
func New(stdin io.Reader, stdout, stderr io.Writer) *Context {
	return &Context{Stdin: stdin, Stdout: stdout, Stderr: stderr}
}

// Close closes the connection to the mesh, if a command has opened one.
func (c *Context) Close() {
	if c.Client != nil {
		_ = c.Client.Close() // the command is done, so a close error is harmless
	}
}

// Configure adds the global flags to a command tree, and makes every command check its arguments.
func (c *Context) Configure(root *cobra.Command) {
	addArgChecks(root)
	root.SilenceErrors, root.SilenceUsage = true, true
	root.SetFlagErrorFunc(func(cmd *cobra.Command, err error) error {
		if words := cmd.Flags().Args(); IsGroup(cmd) && len(words) > 0 {
			// The subcommand is probably mistyped, so report it instead of the unknown flag.
			return unknownCommand(cmd, words)
		}
		return usageError{err}
	})

	f := root.PersistentFlags()
	f.StringVar(&c.ProfileRef, "profile", "",
		"administrator profile to use, as `FILE|NAME` (default $IAPMESH_PROFILE, or \"default\")")
	f.StringVarP(&c.Output, "output", "o", "table",
		"output `FORMAT`: table, wide, json or yaml (also name for get, and csv for query audit and access)")
	DurationVar(f, &c.Timeout, "timeout", 10*time.Second, "how long to wait for a response")
	root.PersistentPreRunE = func(cmd *cobra.Command, _ []string) error {
		err := c.checkGlobalFlags(cmd)
		if err == nil && streams(cmd) {
			c.noteClaims(cmd.Context(), cmd, false)
		}
		return err
	}
}

func (c *Context) checkGlobalFlags(cmd *cobra.Command) error {
	switch c.Output {
	case "table", "json", "yaml":
	case "wide":
		c.Output, c.Wide = "table", true
	case "name":
		if cmd.Name() != "get" {
			return Usagef("-o name is not supported by this command: use table, wide, json or yaml")
		}
		c.Output, c.NamesOnly = "table", true
	case "csv":
		if path := compat.VerbFirst(cmd.CommandPath()); path != "iapmesh query audit" && path != "iapmesh access" {
			return Usagef("-o csv: only \"iapmesh query audit\" and \"iapmesh access --all\" print CSV: use table, " +
				"wide, json or yaml here")
		}
	default:
		return Usagef("-o %.40q: expected table, wide, json, yaml or name", c.Output)
	}

	if c.Timeout <= 0 {
		return Usagef("--timeout %v: must be greater than zero", c.Timeout)
	}
	return nil
}
