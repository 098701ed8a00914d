package main

import (
	"runtime"

	"github.com/spf13/cobra"
)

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
