package hostcmd

import (
	"cmp"
	"context"
	"os"

	"github.com/spf13/cobra"
	"golang.org/x/term"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/bootstrap"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const lostOwnerHint = "The new owner's key was not saved. Rerun the command with a different NAME, " +
	"then revoke %s."

// NewAdminRecoverCommand returns the command "iapmesh recover admin".
func NewAdminRecoverCommand(c *cli.Context) *cobra.Command {
	var dir nodeDir
	var out string
	req := &iapmeshv1.RecoverOwnerRequest{}
	cmd := &cobra.Command{
		Use: "recover admin NAME", Short: "Regain owner access after a profile is lost or expires",
		Long: `Create a new owner when you are locked out because no owner has a working profile. Run this
break-glass command on a control node, as root or as the node's user. It authenticates with the keys
in the node's data directory instead of a profile. The mesh must be running and have a leader.
If quorum is permanently lost, use "iapmesh recover --new-owner NAME" instead.

NAME must not be in use. The lost profile remains valid until you revoke its administrator. The
recovery is recorded in the audit log, and "iapmesh status" shows a warning for three days.

In a container, use --profile-out - to write the profile to standard output instead of a file.`,
		Example: `  iapmesh recover admin ana --config /etc/iapmesh/node.yaml --reason "laptop lost"
  iapmesh recover admin ana --data-dir /var/lib/iapmesh --profile-out ana.json
  (umask 077; set -C; kubectl exec mesh-0 -c node -- iapmesh recover admin ana \
    --config /etc/iapmesh/node.yaml --profile-out - >ana.json)`,
		RunE: dir.run(c, func(ctx context.Context, config node.Config, args []string) error {
			req.Name = args[0]
			if out == "-" {
				return recoverOwnerToStdout(ctx, c, config, req)
			}
			return recoverOwnerToFile(ctx, c, config, req, cmp.Or(out, c.ProfileRef))
		}),
	}
	dir.register(cmd)
	cmd.Flags().StringVar(&out, "profile-out", "",
		"`FILE|NAME` to save the new profile as, or - for standard output (default: --profile, then \"default\")")
	cmd.Flags().StringVar(&req.Reason, "reason", "", "`TEXT` to record as the reason in the audit log")
	return cmd
}

func recoverOwnerToFile(
	ctx context.Context, c *cli.Context, config node.Config, req *iapmeshv1.RecoverOwnerRequest, out string,
) error {
	path, err := c.NewProfilePath(out)
	if err != nil {
		return err
	}
	key, err := cli.NewPendingKey(path, req.Name)
	if err != nil {
		return err
	}

	req.Csr = key.CSR
	recovered, admin, err := recoverOwner(ctx, c, config, req)
	if err != nil {
		return key.Failed(err, mayHaveRecovered(err))
	}

	recovered.Key = key.PEM
	if _, err := recovered.Save(path); err != nil {
		return key.Failed(err, true)
	}
	key.Remove()
	return c.Print(admin, func(t *cli.Table) { recoveredLines(t, admin, path) })
}

// recoverOwnerToStdout writes only the profile to stdout, regardless of -o, and all other output to stderr.
func recoverOwnerToStdout(
	ctx context.Context, c *cli.Context, config node.Config, req *iapmeshv1.RecoverOwnerRequest,
) error {
	// Refuse to write to a terminal. With "kubectl exec -t", stderr would also be mixed into the profile.
	if f, ok := cli.Underlying(c.Stdout).(*os.File); ok && term.IsTerminal(int(f.Fd())) {
		return cli.Usagef("--profile-out - does not print a private key on a terminal: redirect the output to " +
			"a file, and run kubectl exec or docker exec without -t")
	}

	var key profile.Profile
	var err error
	if req.Csr, err = profile.NewKey(&key); err != nil {
		return err
	}
	recovered, admin, err := recoverOwner(ctx, c, config, req)
	if err != nil {
		return err
	}

	recovered.Key = key.Key
	data, err := recovered.Encode()
	if err == nil {
		_, err = c.Stdout.Write(data)
	}
	if err != nil {
		return cli.Hint(err, lostOwnerHint, req.Name)
	}
	t := cli.NewTable(c.Stderr)
	recoveredLines(t, admin, "on standard output")
	return t.Flush(c.Stderr)
}

// recoverOwner creates the new owner. The returned profile does not include the private key.
func recoverOwner(
	ctx context.Context, c *cli.Context, config node.Config, req *iapmeshv1.RecoverOwnerRequest,
) (*profile.Profile, *iapmeshv1.Admin, error) {
	ctx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	waiting := c.Await("the mesh")
	recovered, admin, err := bootstrap.RecoverOwner(ctx, config, req)
	waiting.Stop()

	switch {
	case fault.Is(err, fault.Unavailable):
		c.NoteChange(profile.Change{Method: iapmeshv1.OwnerRecoveryService_RecoverOwner_FullMethodName,
			Request: req, Unknown: true})
		return nil, nil, cli.Hint(err,
			"This requires a leader. Start the control nodes and try again, or increase --timeout. If quorum "+
				"is permanently lost, stop this node and run: iapmesh recover --new-owner NAME")
	case fault.Is(err, fault.Conflict):
		return nil, nil, cli.Hint(err,
			"Rerun the command with a new NAME. You can then use the new profile to revoke the old administrator.")
	case err != nil:
		return nil, nil, err
	}
	return recovered, admin, nil
}

// mayHaveRecovered reports whether the owner may have been created despite err. That includes a rate limit
// error, which may have rejected the retry of a successful call. Nothing else rejects such a retry, because
// the leader accepts the same key again.
func mayHaveRecovered(err error) bool {
	return fault.Is(err, fault.Unavailable) || fault.Is(err, fault.Exhausted)
}

func recoveredLines(t *cli.Table, admin *iapmeshv1.Admin, where string) {
	t.Line("administrator %s (%s): profile %s, valid until %s, role owner", admin.Name, admin.Id, where,
		phrase.Time(admin.ExpiresAt.AsTime()))
	t.Line("Next: find the lost profile in \"iapmesh get admins\", and revoke it with \"iapmesh revoke admin\".")
}
