package main

import (
	"runtime"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/admincmd"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/auditcmd"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/configcmd"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/hostcmd"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/usercmd"
)

func newRootCommand(c *cli.Context) *cobra.Command {
	root := cli.Group("iapmesh", "Run and administer an identity-aware proxy mesh")
	if runtime.GOOS == "windows" {
		addUserCommands(root, c)
	} else {
		addAllCommands(root, c)
	}

	root.Version = versionOfFlag()
	c.Configure(root)
	return root
}

func userCommands(c *cli.Context) []*cobra.Command {
	return []*cobra.Command{usercmd.NewLoginCommand(c), usercmd.NewTokenCommand(c), usercmd.NewConnectCommand(c), usercmd.NewKubeconfigCommand(c),
		usercmd.NewSSHConfigCommand(c), usercmd.NewRequestCommand(c), usercmd.NewApprovalCommand(c)}
}

// addUserCommands makes the program for Windows, which has no node and no commands of administrators.
func addUserCommands(root *cobra.Command, c *cli.Context) {
	root.AddCommand(append(userCommands(c), newVersionCommand(c))...)
	root.Short = "Open applications behind an identity-aware proxy mesh"
	root.Long = `iapmesh signs you in to an identity-aware proxy mesh, and connects your programs to its applications.
To run or administer a mesh, use the program for Linux.`
	root.Example = `  iapmesh login db.example.com
  iapmesh connect db.example.com:5432 -- psql -U reader orders`
}

func addAllCommands(root *cobra.Command, c *cli.Context) {
	admin := admincmd.NewAdminCommand(c)
	admin.AddCommand(hostcmd.NewAdminRecoverCommand(c)) // it reads the data directory of a node

	for _, g := range []struct {
		title    string
		commands []*cobra.Command
	}{
		{"Look at the mesh:", []*cobra.Command{admincmd.NewStatusCommand(c), admincmd.NewDoctorCommand(c), admincmd.NewGetCommand(c),
			admincmd.NewDescribeCommand(c), configcmd.NewAccessCommand(c), configcmd.NewExplainCommand(c), auditcmd.NewAuditCommand(c),
			admincmd.NewSSHCACommand(c)}},
		{"Change the mesh:", []*cobra.Command{configcmd.NewApplyCommand(c), configcmd.NewDiffCommand(c), admincmd.NewDeleteCommand(c),
			configcmd.NewPolicyCommand(c), admincmd.NewSecretCommand(c), admincmd.NewRevokeCommand(c), admincmd.NewRotateCommand(c), admincmd.NewKeyCommand(c),
			admincmd.NewNodeCommand(c), admincmd.NewControlCommand(c), admin, hostcmd.NewSnapshotCommand(c),
			admincmd.NewFeatureCommand(c), admincmd.NewWebhookCommand(c)}},
		{"Open applications:", userCommands(c)},
		{"Run nodes:", []*cobra.Command{hostcmd.NewSetupCommand(c), hostcmd.NewInitCommand(c), hostcmd.NewRunCommand(c), hostcmd.NewCheckCommand(c),
			hostcmd.NewLeaveCommand(c), hostcmd.NewRecoverCommand(c), hostcmd.NewSealCommand(c), hostcmd.NewStoreCommand(c), hostcmd.NewDevCommand(c),
			newVersionCommand(c), newManualCommand(c)}},
	} {
		root.AddGroup(&cobra.Group{ID: g.title, Title: g.title})
		for _, cmd := range g.commands {
			cmd.GroupID = g.title
			root.AddCommand(cmd)
		}
	}
	root.AddCommand(hostcmd.NewInitKubernetesCommand(c))
	root.Long = `iapmesh is an identity-aware proxy mesh. Its nodes check in every region who a user is and what they may
open, and write each decision to the audit log.

"iapmesh setup" makes a first node by a few questions, "iapmesh run" runs a node. The other commands are for
administrators. They need a profile, which says which mesh you mean and who you are: --profile,
IAPMESH_PROFILE, or the profile "default".`
	root.Example = `  iapmesh status
  iapmesh get nodes
  iapmesh apply -f mesh.yaml`
}
