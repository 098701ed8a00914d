package hostcmd

import (
	"context"
	"errors"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/backup"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/profile"
	"github.com/iapmesh/iapmesh/internal/snapshotfile"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/bootstrap"
	"github.com/iapmesh/iapmesh/node/control/restore"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// restoring is what restore was asked for.
type restoring struct {
	providers  []string
	dryRun     bool
	noAuditLog bool
	found      bool
	epoch      uint64
	flags      nodeFlags
}

func newSnapshotRestoreCommand(c *cli.Context) *cobra.Command {
	var r restoring
	cmd := &cobra.Command{
		Use: "restore snapshot FILE", Short: "Restore a snapshot, into the running mesh or into a new one",
		Long: `Restore a snapshot into the running mesh: its configuration, provisioning keys, nodes and administrators. What
was revoked since the snapshot stays revoked; the command also asks the aggregators for revocations that the
mesh may have lost.

All sessions end. Nobody can sign in and no node can join until you have read the list of what comes back
("iapmesh get restore") and confirmed it ("iapmesh confirm restore"). If the command is interrupted, repeat
it.

If all control nodes are lost, use --new-mesh: the command creates the mesh again on this machine, in an empty
data directory. The mesh keeps its id, CA and administrators. It takes the same flags or node.yaml as "iapmesh
init". Never start the old control nodes again; let new ones join with empty data directories.`,
		Example: `  iapmesh restore snapshot mesh.snapshot --dry-run
  iapmesh restore snapshot mesh.snapshot
  iapmesh restore snapshot mesh.snapshot --new-mesh --config node.yaml`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if r.found {
				if r.dryRun {
					return cli.Usagef(
						"--dry-run does not go with --new-mesh: to try it, use another --data-dir")
				}
				return rebootstrap(cmd.Context(), c, args[0], &r)
			}
			var err error
			cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
				if f.Changed && f.Name != "dry-run" && f.Name != "without-audit-log" && f.Name != "seal" {
					err = cli.Usagef("--%s goes only with --new-mesh", f.Name)
				}
			})
			if err != nil {
				return err
			}
			return restoreSnapshot(cmd.Context(), c, args[0], &r)
		},
	}
	r.flags.register(cmd)
	cmd.Flags().BoolVar(&r.dryRun, "dry-run", false,
		"show what would come back and what stays revoked, and change nothing")
	cmd.Flags().BoolVar(&r.noAuditLog, "without-audit-log", false,
		"do not ask the aggregators what was revoked since the snapshot: it may become valid again")
	cmd.Flags().BoolVar(&r.found, "new-mesh", false,
		"create the mesh again on this machine; only if all control nodes are lost")
	cmd.Flags().Uint64Var(&r.epoch, "epoch", 0,
		"with --new-mesh: number of the new `EPOCH`; by default, the next after those of the snapshot and of your profile")
	providerURLs(cmd, &r.providers, "`URL` of a key provider that opens the file; may be repeated")
	return cmd
}

func restoreSnapshot(ctx context.Context, c *cli.Context, file string, r *restoring) error {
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
	question.Aggregators = map[string]string{} // those of the mesh that runs, instead
	if status, err := c.Status(ctx); err == nil {
		for _, n := range status.Nodes {
			switch control := cli.HasRole(n.Node, iapmeshv1.Role_ROLE_CONTROL); {
			case !control, cli.IsTrusted(n.Node):
				question.Control[n.Node.Id] = control
			default: // also where the snapshot trusts it still
				delete(question.Control, n.Node.Id)
			}
			if cli.HasRole(n.Node, iapmeshv1.Role_ROLE_AGGREGATOR) && cli.IsTrusted(n.Node) && n.Live {
				question.Aggregators[n.Node.Id] = n.Node.Addresses.GetMesh()
			}
		}
	}
	waiting := c.Await("the mesh to be restored")
	resp, err := backup.Restore(ctx, client, backup.Restoring{
		Snapshot: s, Statement: statement, Signature: signature, Reported: reportedDenials(ctx, c, question, r.noAuditLog),
	})
	waiting.Stop()
	if fault.Is(err, fault.Unavailable) {
		return cli.Hint(err,
			"The restore has begun, and nobody can sign in until it ends. Repeat the command with the same file.")
	}
	if err != nil {
		return err
	}
	return printStatus(c, resp.Status, r.dryRun)
}

// reportedDenials asks the audit log what was revoked since. What cannot be asked is said: the present state counts in
// any case.
func reportedDenials(ctx context.Context, c *cli.Context, q restore.Question, noAuditLog bool) []keyring.Denial {
	if noAuditLog {
		return nil
	}
	if len(q.Aggregators) == 0 && q.Store == "" {
		c.Note("No aggregator is known, so revocations that only the audit log has are not taken into account.")
		return nil
	}
	auditLog := backup.AuditLog{Aggregators: q.Aggregators, Within: c.Timeout, Store: q.Store, Since: q.Since,
		Revision: q.Revision, Writers: q.Control}
	var client *profile.Client
	var unknown error
	if len(q.Aggregators) > 0 {
		// The administrator's certificate may have ended while nobody could renew it.
		if client, unknown = c.Connect(); unknown != nil {
			auditLog.Aggregators = nil
		}
	}
	out, err := backup.Reported(ctx, client, auditLog)
	if err = errors.Join(unknown, err); err != nil {
		c.Note("A part of the audit log could not be read (%s). Revocations that only this part has are not taken into account.",
			strings.ReplaceAll(err.Error(), "\n", "; "))
	}
	return out
}

func rebootstrap(ctx context.Context, c *cli.Context, file string, r *restoring) error {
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
	p, err := c.LoadProfile()
	if err != nil {
		return err
	}
	waiting := c.Await("the new mesh")
	made, err := bootstrap.Restore(ctx, bootstrap.RestoreConfig{
		Config: config, Snapshot: s,
		Sign:     func(st *keyring.RestorationStatement) ([]byte, error) { return backup.Sign(p, st) },
		Epoch:    nextEpoch(c, p, r.epoch),
		Reported: reportedDenials(ctx, c, questionOf(s), r.noAuditLog),
		Logger:   errorLogger(c, config),
	})
	waiting.Stop()
	if err != nil {
		return err
	}
	moved := *p
	moved.ControlNodes, moved.Learned = []string{made.Address}, []string{made.Address}
	moved.ForgetRevoked()
	path, err := moved.Save(c.ProfileRef)
	if err != nil {
		return cli.Hint(err, "The mesh is created again. Write %s into control_nodes of your profile.", made.Address)
	}
	c.Note("Mesh %s is created again in %s; this is its node %s. Profile %s now has only the address %s.",
		made.MeshID, config.DataDir, made.NodeID, path, made.Address)
	c.Note("Next: \"iapmesh run\" with the same --config or flags, then \"iapmesh get restore\".")
	made.Status.ListDigest = nil // no node has reported its denials yet
	return printStatus(c, made.Status, false)
}

// nextEpoch is the least epoch in which a mesh can begin again, as far as the profile knows: nodes follow only
// into an epoch that is later than their own.
func nextEpoch(c *cli.Context, p *profile.Profile, wanted uint64) uint64 {
	if wanted != 0 && wanted <= p.Epoch() {
		c.Note("--epoch %d is too low: your profile has seen the mesh in epoch %d. A later one is used.",
			wanted, p.Epoch())
	}
	return max(wanted, p.Epoch()+1)
}

// questionOf is what to ask of whom the snapshot knows: they may be all that is left.
func questionOf(s *snapshotfile.Snapshot) restore.Question {
	out := restore.Question{Since: s.TakenAt, Revision: s.Revision, Control: map[string]bool{},
		Aggregators: map[string]string{}}
	view, err := state.Build(s.Entries, s.Revision)
	if err != nil {
		return out // said by whoever needs it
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
		Use:   "confirm restore {--list DIGEST | --lost-changes}",
		Short: "Confirm what a restore brings back, and open the mesh for users",
		Long: `Confirm the list that "iapmesh get restore" shows, by its digest. The keys and nodes of the list work again,
and users can sign in. If the list has changed since you read it, nothing happens: read it again. Use --except
for what should stay suspended or quarantined.

If the mesh was created again from a snapshot, a node may be the only one that knows about a revocation. The
command refuses to release nodes that have not reported this yet; they do so within seconds. --unreported
releases them, too.

With --lost-changes, confirm that you have read "iapmesh get lost-changes": "iapmesh status" then no longer
shows the warning.`,
		Example: `  iapmesh confirm restore --list 5f2c9a1e…
  iapmesh confirm restore --list 5f2c9a1e… --except bootstrap --except px-7
  iapmesh confirm restore --lost-changes`,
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
					"Read the list again: iapmesh get restore. If a node will not come back, exclude it with --except.")
			}
			if err != nil {
				return err
			}
			return c.PrintChange(cmd.Context(), resp, func(t *cli.Table) {
				t.Line("the restore is confirmed (epoch %d): users can sign in",
					resp.Status.Restoration.Statement.GetNewEpoch())
				if held := resp.Status.Restoration.Except; len(held) > 0 {
					t.Line("still suspended or quarantined: %s", strings.Join(held, " "))
				}
			})
		},
	}, nil)
	cmd.Flags().StringVar(&list, "list", "", "`DIGEST` of the list that you have read")
	cmd.Flags().BoolVar(&lostChanges, "lost-changes", false,
		"remove the list of changes that control nodes have lost")
	cmd.Flags().BoolVar(&unreported, "unreported", false,
		"also release nodes that have not reported which revocations they know")
	cmd.Flags().StringArrayVar(&except, "except", nil,
		"`KEY|NODE`, by id or name, that stays suspended or quarantined; may be repeated")
	return cmd
}

// printStatus shows a restoration.
func printStatus(c *cli.Context, s *iapmeshv1.RestorationStatus, dryRun bool) error {
	return c.Print(s, func(t *cli.Table) { cli.RestoreTable(t, s, dryRun) })
}
