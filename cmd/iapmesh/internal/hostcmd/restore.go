package hostcmd

import (
	"context"
	"errors"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/bootstrap"
	"github.com/iapmesh/iapmesh/node/control/restore"
	"github.com/iapmesh/iapmesh/node/control/restore/backup"
	"github.com/iapmesh/iapmesh/node/control/restore/snapshotfile"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// restoreFlags holds the flags of "iapmesh restore snapshot".
type restoreFlags struct {
	providers  []string
	dryRun     bool
	noAuditLog bool
	newMesh    bool
	epoch      uint64
	flags      nodeFlags
	owner      ownerFlags
}

func newSnapshotRestoreCommand(c *cli.Context) *cobra.Command {
	var r restoreFlags
	cmd := &cobra.Command{
		Use: "restore snapshot FILE", Short: "Restore a backup snapshot into a running or new mesh",
		Long: `Restore the configuration, provisioning keys, nodes and administrators from a backup snapshot
into the running mesh. Anything revoked since the snapshot stays revoked, and the command also queries
the aggregators for revocations that the mesh may have lost.

All sessions end. Users cannot sign in and nodes cannot join until you review the restore with
"iapmesh get restore" and approve it with "iapmesh confirm". If the command is interrupted,
run it again.

For disaster recovery after losing all control nodes, use --new-mesh with the same flags or node.yaml
as "iapmesh init". This recreates the mesh in an empty data directory on this machine, with the same
ID, CA and administrators. Never restart the old control nodes; join new control nodes with empty data
directories.

--new-mesh accepts a snapshot of any age. Use the stored profile of an owner who is in the snapshot
and has not been revoked. The profile may have expired, and the command renews it. If you have no such
profile, use --new-owner. With an expired profile or a new owner, you may have to restart or rejoin
the surviving nodes.`,
		Example: `  iapmesh restore snapshot mesh.snapshot --dry-run
  iapmesh restore snapshot mesh.snapshot
  iapmesh restore snapshot mesh.snapshot --new-mesh --config node.yaml
  iapmesh restore snapshot mesh.snapshot --new-mesh --config node.yaml --new-owner ana`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if r.newMesh {
				if r.dryRun {
					return cli.Usagef(
						"--dry-run cannot be combined with --new-mesh: use \"iapmesh check --snapshot\", or restore " +
							"into a different --data-dir")
				}
				return rebootstrap(cmd.Context(), c, args[0], &r)
			}

			var err error
			cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
				if f.Changed && f.Name != "dry-run" && f.Name != "without-audit-log" && f.Name != "seal" {
					err = cli.Usagef("--%s requires --new-mesh", f.Name)
				}
			})
			if err != nil {
				return err
			}
			return restoreSnapshot(cmd.Context(), c, args[0], &r)
		},
	}

	r.flags.register(cmd)
	r.owner.register(cmd)
	cmd.Flags().BoolVar(&r.dryRun, "dry-run", false,
		"preview what would be restored and what stays revoked, without making changes")
	cmd.Flags().BoolVar(&r.noAuditLog, "without-audit-log", false,
		"do not query the aggregators for revocations since the snapshot; revoked credentials may "+
			"become valid again")
	cmd.Flags().BoolVar(&r.newMesh, "new-mesh", false,
		"recreate the mesh on this machine; use only if all control nodes are lost")
	cmd.Flags().Uint64Var(&r.epoch, "epoch", 0,
		"with --new-mesh, the new `EPOCH` number (default: one above the highest in the snapshot or your profile)")
	providerURLs(cmd, &r.providers, "key provider `URL` to decrypt the snapshot with; may be repeated")
	return cmd
}

func restoreSnapshot(ctx context.Context, c *cli.Context, file string, r *restoreFlags) error {
	s, err := openSnapshot(ctx, c, file, r.providers)
	if err != nil {
		return err
	}
	client, err := c.Connect()
	if err != nil {
		return err
	}

	now, err := backup.Pending(ctx, client)
	if err != nil {
		return err
	}
	statement, err := backup.Statement(s, now, time.Now())
	if err != nil {
		return err
	}
	statement.DryRun = r.dryRun
	signature, err := backup.Sign(c.Profile, statement)
	if err != nil {
		return err
	}

	question := questionOf(s)
	question.Aggregators = map[string]string{} // use the running mesh's aggregators instead
	if status, err := c.Status(ctx); err == nil {
		for _, n := range status.Nodes {
			switch control := cli.HasRole(n.Node, iapmeshv1.Role_ROLE_CONTROL); {
			case !control, cli.IsTrusted(n.Node):
				question.Control[n.Node.Id] = control
			default: // This control node is no longer trusted, even if the snapshot still trusts it.
				delete(question.Control, n.Node.Id)
			}
			if cli.HasRole(n.Node, iapmeshv1.Role_ROLE_AGGREGATOR) && cli.IsTrusted(n.Node) && n.Live {
				question.Aggregators[n.Node.Id] = n.Node.Addresses.GetMesh()
			}
		}
	}

	waiting := c.Await("the mesh to be restored")
	reported, _ := reportedDenials(ctx, c, question, r.noAuditLog)
	resp, err := backup.Restore(ctx, client, backup.Restoring{
		Snapshot: s, Statement: statement, Signature: signature, Reported: reported,
	})
	waiting.Stop()

	if fault.Is(err, fault.Unavailable) {
		return cli.Hint(err,
			"The restore has started, and users cannot sign in until it finishes. Rerun the command with "+
				"the same file.")
	}
	if err != nil {
		return err
	}
	return printStatus(c, resp.Status, r.dryRun)
}

// reportedDenials queries the audit log for revocations made after the state that is being restored. If part
// of the log cannot be read, it prints a note, and returns the revocations that it did find along with the
// error.
func reportedDenials(
	ctx context.Context, c *cli.Context, q restore.Question, noAuditLog bool,
) (denials []keyring.Denial, unread error) {
	if noAuditLog {
		return nil, nil
	}
	if len(q.Aggregators) == 0 && q.Store == "" {
		c.Note("No aggregator is known, so revocations recorded only in the audit log are not applied.")
		return nil, nil
	}

	auditLog := backup.AuditLog{Aggregators: q.Aggregators, Within: c.Timeout, Store: q.Store, Since: q.Since,
		Revision: q.Revision, Writers: q.Control}
	var client *profile.Client
	var unknown error
	if len(q.Aggregators) > 0 {
		// Connecting can fail, because the administrator's certificate may have expired while the mesh was down.
		if client, unknown = c.Connect(); unknown != nil {
			auditLog.Aggregators = nil
		}
	}
	if fault.Is(unknown, fault.NotFound) {
		c.Note("The aggregators cannot be queried without a profile, so revocations known only to them are " +
			"not applied.")
		unknown = nil
	}

	out, err := backup.Reported(ctx, client, auditLog)
	if err = errors.Join(unknown, err); err != nil {
		c.Note("Part of the audit log could not be read (%s). Revocations recorded only in that part are "+
			"not applied.",
			strings.ReplaceAll(err.Error(), "\n", "; "))
	}
	return out, err
}

func rebootstrap(ctx context.Context, c *cli.Context, file string, r *restoreFlags) error {
	config, err := r.flags.config(c)
	if err != nil {
		return err
	}
	if !r.flags.flags.Changed("roles") && r.flags.file == "" {
		config.Roles = []string{string(keyring.RoleControl)}
	}
	s, err := openSnapshot(ctx, c, file, r.providers)
	if err != nil {
		return err
	}
	owner, err := r.owner.owner(c)
	if err != nil {
		return err
	}

	waiting := c.Await("the new mesh")
	restored, err := bootstrap.Restore(ctx, bootstrap.RestoreConfig{
		Config: config, Snapshot: s, Sign: owner.sign, NewOwner: owner.created,
		Epoch:    nextEpoch(c, owner.profile, r.epoch),
		Reported: owner.askAuditLog(ctx, c, questionOf(s), r.noAuditLog),
		Logger:   errorLogger(c, config),
	})
	waiting.Stop()
	if err != nil {
		return owner.explain(err)
	}

	c.Note("Recreated mesh %s in %s with node %s.", restored.MeshID, config.DataDir, restored.NodeID)
	if err := owner.save(c, restored); err != nil {
		return err
	}
	c.Note("Next: \"iapmesh run\" with the same --config or flags, then \"iapmesh get restore\".")
	restored.Status.ListDigest = nil // no node has reported its denials yet
	return printStatus(c, restored.Status, false)
}

// nextEpoch returns the epoch for a recovered mesh: wanted, or the epoch after the profile's last known epoch
// if that is higher. Nodes accept only an epoch that is later than their own.
func nextEpoch(c *cli.Context, p *profile.Profile, wanted uint64) uint64 {
	if wanted != 0 && wanted <= p.Epoch() {
		c.Note("--epoch %d is too low: your profile has seen the mesh in epoch %d. Using a later epoch.",
			wanted, p.Epoch())
	}
	return max(wanted, p.Epoch()+1)
}

// questionOf builds the audit log query from the nodes listed in a snapshot, which may be the only nodes
// left.
func questionOf(s *snapshotfile.Snapshot) restore.Question {
	out := restore.Question{Since: s.TakenAt, Revision: s.Revision, Control: map[string]bool{},
		Aggregators: map[string]string{}}
	view, err := state.Build(s.Entries, s.Revision)
	if err != nil {
		return out // the code that needs the view reports the error
	}
	out.Control = restore.Writers(view)
	for _, n := range view.Keyring.Nodes {
		if n.Trusted() && n.HasRole(keyring.RoleAggregator) && n.Addresses.Mesh != "" {
			out.Aggregators[n.ID] = n.Addresses.Mesh
		}
	}
	return out
}

func newSnapshotConfirmCommand(c *cli.Context) *cobra.Command {
	var list string
	var except []string
	var unreported, lostChanges bool
	cmd := c.AddChangeFlags(&cobra.Command{
		Use:   "confirm {--list DIGEST | --lost-changes}",
		Short: "Confirm a restore and let users sign in again",
		Long: `Confirm the list shown by "iapmesh get restore", identified by its digest. The listed keys and
nodes are reactivated, and users can sign in again. If the list has changed since you reviewed it,
nothing is confirmed and you must review it again. Use --except to keep individual keys suspended or
nodes quarantined. Once the list is accepted, the leader finishes even if this command is interrupted,
and the exceptions cannot be changed.

If the mesh was recreated from a snapshot, a node may hold the only copy of a revocation. The command
therefore does not release nodes until they have reported their revocations, which normally takes
seconds. Use --unreported to release them anyway.

Use --lost-changes to acknowledge the list shown by "iapmesh get lost-changes" and clear the warning
in "iapmesh status".`,
		Example: `  iapmesh confirm --list 5f2c9a1e…
  iapmesh confirm --list 5f2c9a1e… --except bootstrap --except px-7
  iapmesh confirm --lost-changes`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if lostChanges {
				resp, err := cli.Unary(cmd.Context(), c, iapmeshv1.HistoryServiceClient.SettleLostCommits, nil)
				if err != nil {
					return err
				}
				return c.Print(resp, func(t *cli.Table) { t.Line("the list of lost changes is removed") })
			}

			digest, err := cli.ParseDigest("list", list)
			if err != nil {
				return err
			}
			resp, err := cli.Unary(cmd.Context(), c, iapmeshv1.SnapshotServiceClient.ConfirmRestoration,
				&iapmeshv1.ConfirmRestorationRequest{ListDigest: digest[:], Except: except, Unreported: unreported})
			if fault.Is(err, fault.Conflict) {
				return cli.Hint(err,
					"Review the list again: iapmesh get restore. If a node will not come back, exclude it with --except.")
			}
			if profile.OutcomeUnknown(err) {
				c.Note("note: if the leader has accepted the list, it opens the mesh by itself")
			}
			if err != nil {
				return err
			}
			return c.PrintChange(cmd.Context(), resp, func(t *cli.Table) { confirmedTable(t, resp.Status) })
		},
	}, nil)

	cmd.Flags().StringVar(&list, "list", "", "`DIGEST` of the list that you reviewed")
	cmd.Flags().BoolVar(&lostChanges, "lost-changes", false,
		"acknowledge and clear the list of changes that the control nodes lost")
	cmd.Flags().BoolVar(&unreported, "unreported", false,
		"also release nodes that have not reported their revocations")
	cmd.Flags().StringArrayVar(&except, "except", nil,
		"keep this `KEY|NODE` (name or ID) suspended or quarantined; may be repeated")
	return cmd
}

// confirmedTable prints a confirmed restore, and what remains to be repaired.
func confirmedTable(t *cli.Table, s *iapmeshv1.RestorationStatus) {
	statement := s.Restoration.Statement
	t.Line("the restore is confirmed (epoch %d): users can sign in", statement.GetNewEpoch())
	if held := s.Restoration.Except; len(held) > 0 {
		t.Line("still suspended or quarantined: %s", strings.Join(held, " "))
	}

	for _, problem := range s.Problems {
		t.Styled(cli.Yellow, "warning: %s", problem)
	}

	if statement.GetKind() == iapmeshv1.RestorationKind_RESTORATION_KIND_RESTORE && statement.GetCarrier() != "" {
		t.Line(`note: keys created after %s are lost, including successors. Compare the ID from "iapmesh check `+
			`--key-file FILE" with "iapmesh get keys" for each deployed key, and replace the missing keys`,
			phrase.Time(statement.GetSnapshotTime().AsTime()))
	}
}

// printStatus prints the status of a restore.
func printStatus(c *cli.Context, s *iapmeshv1.RestorationStatus, dryRun bool) error {
	return c.Print(s, func(t *cli.Table) { cli.RestoreTable(t, s, dryRun) })
}
