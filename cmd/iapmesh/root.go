package main

import (
	"io"
	"runtime"
	"strings"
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

func newRootCommand(c *cli) *cobra.Command {
	root := group("iapmesh", "Run and administer an identity-aware proxy mesh")
	if runtime.GOOS == "windows" {
		addUserCommands(root, c)
	} else {
		addAllCommands(root, c)
	}

	root.Version = versionOfFlag()
	c.configure(root)
	return root
}

func userCommands(c *cli) []*cobra.Command {
	return []*cobra.Command{newLoginCommand(c), newTokenCommand(c), newConnectCommand(c), newKubeconfigCommand(c),
		newSSHConfigCommand(c), newRequestCommand(c), newApprovalCommand(c)}
}

// addUserCommands makes the program for Windows, which has no node and no commands of administrators.
func addUserCommands(root *cobra.Command, c *cli) {
	root.AddCommand(append(userCommands(c), newVersionCommand(c))...)
	root.Short = "Open applications behind an identity-aware proxy mesh"
	root.Long = `iapmesh signs you in to an identity-aware proxy mesh, and connects your programs to its applications.
To run or administer a mesh, use the program for Linux.`
	root.Example = `  iapmesh login db.example.com
  iapmesh connect db.example.com:5432 -- psql -U reader orders`
}

func addAllCommands(root *cobra.Command, c *cli) {
	for _, g := range []struct {
		title    string
		commands []*cobra.Command
	}{
		{"Look at the mesh:", []*cobra.Command{newStatusCommand(c), newDoctorCommand(c), newGetCommand(c),
			newDescribeCommand(c), newAccessCommand(c), newExplainCommand(c), newAuditCommand(c),
			newSSHCACommand(c)}},
		{"Change the mesh:", []*cobra.Command{newApplyCommand(c), newDiffCommand(c), newDeleteCommand(c),
			newPolicyCommand(c), newSecretCommand(c), newRevokeCommand(c), newRotateCommand(c), newKeyCommand(c),
			newNodeCommand(c), newControlCommand(c), newAdminCommand(c), newSnapshotCommand(c),
			newFeatureCommand(c), newWebhookCommand(c)}},
		{"Open applications:", userCommands(c)},
		{"Run nodes:", []*cobra.Command{newSetupCommand(c), newInitCommand(c), newRunCommand(c), newCheckCommand(c),
			newLeaveCommand(c), newRecoverCommand(c), newSealCommand(c), newStoreCommand(c), newDevCommand(c),
			newVersionCommand(c), newManualCommand(c)}},
	} {
		root.AddGroup(&cobra.Group{ID: g.title, Title: g.title})
		for _, cmd := range g.commands {
			cmd.GroupID = g.title
			root.AddCommand(cmd)
		}
	}
	root.AddCommand(newInitKubernetesCommand(c))
	root.Long = `iapmesh is an identity-aware proxy mesh. Its nodes check in every region who a user is and what they may
open, and write each decision to the audit log.

"iapmesh setup" makes a first node by a few questions, "iapmesh run" runs a node. The other commands are for
administrators. They need a profile, which says which mesh you mean and who you are: --profile,
IAPMESH_PROFILE, or the profile "default".`
	root.Example = `  iapmesh status
  iapmesh get nodes
  iapmesh apply -f mesh.yaml`
}

// checkAllNeeds makes all commands check what they need, and their helps name it.
func checkAllNeeds(cmd *cobra.Command) {
	for _, sub := range cmd.Commands() {
		checkAllNeeds(sub)
	}
	if cmd.HasSubCommands() {
		return
	}
	cmd.Args = checkNeeds
	_, flags := needs(cmd)
	for _, f := range flags {
		f.Usage += " (required)"
	}
}

// group is a command that only holds others.
func group(use, short string, commands ...*cobra.Command) *cobra.Command {
	cmd := &cobra.Command{
		Use: use, Short: short,
		Args: cobra.ArbitraryArgs, // else cobra answers for the root in words of its own
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) == 0 {
				return cmd.Help()
			}
			return noCommand(cmd, args)
		},
	}
	cmd.SuggestionsMinimumDistance = 2
	cmd.AddCommand(commands...)
	return cmd
}

// noCommand refuses words that name no command of a group, and says which command may be meant.
func noCommand(parent *cobra.Command, words []string) error {
	typed := append(strings.Fields(parent.CommandPath())[1:], words...)
	if line := meantCommand(parent.Root(), typed); line != "" {
		return usagef("no command %q: did you mean \"iapmesh %s\"?", words[0], line)
	}
	if near := parent.SuggestionsFor(words[0]); len(near) > 0 {
		return usagef("no command %q: did you mean %q?", words[0], near[0])
	}
	return usagef("no command %q", words[0])
}

// meantCommand finds the command that has the first two words in the other order, or that other programs
// name by the first word. It returns "" if this program has none.
func meantCommand(root *cobra.Command, words []string) string {
	line := map[string]string{
		"logout": "login --sign-out", "signout": "login --sign-out", "sign-out": "login --sign-out",
		"backup": "snapshot save", "restore": "snapshot restore",
	}[words[0]]
	if line == "" && len(words) > 1 {
		line = words[1] + " " + words[0]
	}
	path, _, _ := strings.Cut(line, " --")
	if cmd, _, err := root.Find(strings.Fields(path)); err != nil || cmd.CommandPath() != "iapmesh "+path {
		return ""
	}
	return line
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
