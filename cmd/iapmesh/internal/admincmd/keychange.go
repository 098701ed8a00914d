package admincmd

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func newKeyRotateCommand(c *cli.Context) *cobra.Command {
	var grace time.Duration
	var ttl cli.Lifetime
	var source keySource
	byRotator := false
	cmd := c.AddChangeFlags(&cobra.Command{
		Use: "rotate key KEY", Short: "Replace a key by a new one with the same scope",
		Long: `Replace a key by a new one with the same scope. Both can be used until the grace period ends. The mesh binds
the nodes of the old key to the new one by itself.

The new key is printed once, or written to --key-out. If it was made on another machine, give its
--public-key. If the key has a schedule, --by-rotator lets the node that the schedule names make the new key
and store it.

If another administrator must approve the new key, the old one stays as it is until then.`,
		Example: `  iapmesh rotate key us-east-proxies --grace 1h --key-out us-east-2.key
  iapmesh rotate key us-east-proxies --by-rotator --wait`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if byRotator {
				for _, other := range []string{"grace", "ttl", "key-out", "public-key"} {
					if cmd.Flags().Changed(other) {
						return cli.Usagef("--%s does not go with --by-rotator: the key's schedule says this", other)
					}
				}
				return rotateByRotator(cmd.Context(), c, args[0])
			}
			req := &iapmeshv1.RotateKeyRequest{Key: args[0], Grace: durationpb.New(grace)}
			if ttl != 0 {
				req.Ttl = durationpb.New(time.Duration(ttl))
			}
			// By its id, so that it is this key's rule that the successor inherits.
			if k, err := c.GetKey(cmd.Context(), req.Key); err == nil && k.Key.TokenRule != nil {
				req.Key, source.demandsToken = k.Key.Id, true
			} else if fault.Is(err, fault.Unavailable) {
				return err
			}
			var resp *iapmeshv1.RotateKeyResponse
			return cli.HintNotFound("keys", registerKey(c, cmd, source, func(publicKey []byte) (_ cli.ChangeResponse, err error) {
				req.SuccessorPublicKey = publicKey
				resp, err = cli.Unary(cmd.Context(), c, iapmeshv1.KeyServiceClient.RotateKey, req)
				return resp, err
			}, func(t *cli.Table) { rotatedLines(t, resp) }))
		},
	}, nil)
	cli.DurationVar(cmd.Flags(), &grace, "grace", time.Hour, "for how long the old key can still be used")
	cmd.Flags().Var(&ttl, "ttl", "for how long the new key can be used, such as 8h or 30d (default: as the old one)")
	source.register(cmd)
	cmd.Flags().BoolVar(&byRotator, "by-rotator", false,
		"let the node that the key's schedule names make the new key now")
	return cmd
}

func rotatedLines(t *cli.Table, resp *iapmeshv1.RotateKeyResponse) {
	if cli.AwaitsApproval(resp.Successor) {
		t.Line("the old key %s stays as it is until the new one is approved", resp.Predecessor.Id)
	} else {
		t.Line("%s", retiringLine(resp.Predecessor))
	}
	cli.ShowKey(t, "new", resp.Successor)
	if resp.Successor.Rotator != "" {
		t.Line("note: node %s rotates this key by schedule, and still stores the old one until the next rotation; "+
			"to store a new one there now: iapmesh rotate key %s --by-rotator", resp.Successor.Rotator,
			resp.Successor.Name)
	}
}

func newKeyRevokeCommand(c *cli.Context) *cobra.Command {
	req := &iapmeshv1.RevokeKeyRequest{}
	cascade := ""
	cmd := c.AddChangeFlags(&cobra.Command{
		Use: "revoke key KEY [--cascade WHAT]", Short: "Revoke a key permanently and, if you say so, the nodes that joined with it",
		Long: `Revoke a key permanently. No node can join with it any more. --cascade says what happens to the nodes that
have joined with it:

  keep        nothing: they keep working
  quarantine  they are not trusted until you undo this for each one: iapmesh quarantine node --undo
  kill        they are revoked permanently, with all sessions that they signed

The key of a service needs no --cascade: no node joins with it.` + coversText + `

With --dry-run, the command shows which nodes, sessions and routes would end, and changes nothing. The exit
status is 1 if the mesh would refuse the revocation, for example because too few control nodes would be left.`,
		Example: `  iapmesh revoke key us-east-proxies --cascade kill --dry-run
  iapmesh revoke key us-east-proxies --cascade quarantine --reason "key found in a public repository" --wait`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if !cmd.Flags().Changed("cascade") { // no node joins with the key of a service
				if keys, err := coveredKeys(cmd.Context(), c, args[0]); err == nil && keys[0].Service != "" {
					cascade = "keep"
				}
			}
			var err error
			if req.Cascade, err = cli.ParseCascade(cascade); err != nil {
				return err
			}
			req.Key = args[0]
			return revokeKey(cmd.Context(), c, req)
		},
	}, &req.Reason)
	cmd.Flags().StringVar(&cascade, "cascade", "",
		"`WHAT` happens to the nodes that joined with it: keep, quarantine or kill")
	cmd.Flags().BoolVar(&req.DryRun, "dry-run", false, "show what would end, and change nothing")
	return cmd
}

func revokeKey(ctx context.Context, c *cli.Context, req *iapmeshv1.RevokeKeyRequest) error {
	resp, err := cli.Unary(ctx, c, iapmeshv1.KeyServiceClient.RevokeKey, req)
	if fault.Is(err, fault.Unavailable) && !req.DryRun && req.Cascade == iapmeshv1.Cascade_CASCADE_KEEP {
		return denyAlone(ctx, c, keyring.Denial{Kind: keyring.DenyKey, Value: req.Key, Reason: req.Reason}, nil, err)
	}
	if !req.DryRun {
		noteLeaderlessRevoke(c, req.Key, err)
	}
	if err != nil {
		return cli.HintNotFound("keys", err)
	}
	err = changedKeys(ctx, c, resp, func(t *cli.Table) {
		verb := "revoked"
		if req.DryRun {
			verb = "dry run, nothing changed: would revoke"
		}
		blastTree(fmt.Sprintf("%s key %s (%s), cascade %s: %s change", verb, resp.Key.Id, resp.Key.Name,
			cli.EnumText(resp.Key.Cascade), phrase.Count(len(resp.Blast.GetNodes()), "node")), resp.Blast).draw(t)
		for _, k := range furtherKeys(resp) {
			t.Line("%s key %s (%s), cascade %s", verb, k.Id, k.Name, cli.EnumText(k.Cascade))
		}
	})
	if req.Cascade == iapmeshv1.Cascade_CASCADE_QUARANTINE { // also without nodes: a thief's may have left
		warnOfKeptSSHCAs(ctx, c, "--cascade kill")
	}
	if req.Cascade != iapmeshv1.Cascade_CASCADE_KEEP && req.Key != resp.Key.GetId() {
		noteKeysOutsideCascade(ctx, c, req.Key, resp)
	}
	return cmp.Or(refusedFirst(err, resp.Blast), requireWholeName(ctx, c, req.Key, resp, keyring.KeyRevoked))
}
