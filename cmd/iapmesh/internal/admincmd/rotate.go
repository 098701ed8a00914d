package admincmd

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// NewRotateCommand returns the command "iapmesh rotate".
func NewRotateCommand(c *cli.Context) *cobra.Command {
	cmd := cli.Group("rotate", "Rotate the mesh's keys and certificate authorities",
		newRotateCACommand(c), newRotateGossipKeyCommand(c), newRotateSessionKeysCommand(c),
		newRotateGroupCommand(c), newRotateSSHCACommand(c))
	cmd.Long = `Rotate a key without downtime. The CA, gossip key, session keys and group keys rotate automatically, so
you only need to rotate one if it may have leaked. The SSH CA has no schedule by default, because you must
deploy the new CA file to your servers. To rotate a provisioning key regularly, use "iapmesh schedule key".`
	return cmd
}

// force adds the --force flag to cmd. The flag skips the steps that make a rotation safe.
func force(cmd *cobra.Command, into *bool) *cobra.Command {
	cmd.Flags().BoolVar(into, "force", false,
		"activate the new key before all nodes have it; use only if the old key is compromised")
	return cmd
}

func newRotateCACommand(c *cli.Context) *cobra.Command {
	req := &iapmeshv1.RotateAuthorityRequest{}
	return force(c.AddChangeFlags(&cobra.Command{
		Use: "ca", Short: "Rotate the mesh's certificate authority (CA)",
		Long: `Rotate the mesh's certificate authority (CA). The new CA starts issuing certificates once every
live node trusts it, and nodes then replace their certificates within seconds.

Existing provisioning keys and administrator profiles keep working: the old CA is retained until
nothing depends on it, with a limit of 4 CAs at a time. Administrators pick up the new CA by running
"iapmesh renew admin".`,
		Example: "  iapmesh rotate ca --wait",
		RunE: func(cmd *cobra.Command, _ []string) error {
			resp, err := cli.Unary(cmd.Context(), c, iapmeshv1.InternalKeyServiceClient.RotateAuthority, req)
			switch {
			case fault.Is(err, fault.Conflict):
				return cli.Hint(err, "To check the previous rotation's progress: iapmesh get authorities")
			case fault.Is(err, fault.Exhausted):
				return cli.Hint(err, "To see everything that depends on the old CAs: iapmesh get authorities. Administrators run "+
					"\"iapmesh renew admin\"; provisioning keys must expire or be revoked.")
			case err != nil:
				return err
			}

			return c.FollowRotation(cmd.Context(), resp, "iapmesh get authorities",
				func(ctx context.Context) (cli.RotationProgress, error) {
					now, err := cli.Unary(ctx, c, iapmeshv1.InternalKeyServiceClient.ListAuthorities, nil)
					for _, a := range now.GetAuthorities() {
						if a.Authority.GetSerial() == resp.Authority.Authority.GetSerial() {
							resp.Authority = a
						}
					}

					a, state := resp.Authority, resp.Authority.Authority.GetState()
					line := fmt.Sprintf("CA %s is %s (pin %.8x), %s", a.Authority.GetSerial(), cli.EnumText(state), a.Pin,
						cli.RolloutText(a.Rollout))
					done := a.Rollout.GetComplete() && state != iapmeshv1.AuthorityState_AUTHORITY_STATE_PREPARED
					return cli.RotationProgress{Lines: []string{line}, Done: done, Size: proto.Size(now)}, err
				})
		},
	}, nil), &req.Force)
}

func newRotateGossipKeyCommand(c *cli.Context) *cobra.Command {
	req := &iapmeshv1.RotateGossipKeyRequest{}
	return force(c.AddChangeFlags(&cobra.Command{
		Use: "gossip-key", Short: "Rotate the gossip encryption key",
		Long: `Rotate the key that encrypts gossip between nodes. All nodes install the new key, switch to it,
and then discard the old key. The key also rotates automatically when a node leaves or is revoked.`,
		Example: "  iapmesh rotate gossip-key --wait",
		RunE: func(cmd *cobra.Command, _ []string) error {
			resp, err := cli.Unary(cmd.Context(), c, iapmeshv1.InternalKeyServiceClient.RotateGossipKey, req)
			if fault.Is(err, fault.Conflict) {
				return cli.Hint(err, "To check the previous rotation's progress: iapmesh describe gossip-key")
			}
			if err != nil {
				return err
			}

			return c.FollowRotation(cmd.Context(), resp, "iapmesh describe gossip-key",
				func(ctx context.Context) (cli.RotationProgress, error) {
					now, err := cli.Unary(ctx, c, iapmeshv1.InternalKeyServiceClient.GetGossipRing, nil)
					if err != nil {
						return cli.RotationProgress{}, err
					}

					resp.Ring, resp.Rollout = now.Ring, now.Rollout
					phase := now.Ring.GetPhase()
					done := now.Rollout.GetComplete() && phase == iapmeshv1.GossipRingPhase_GOSSIP_RING_PHASE_STEADY
					state := "being replaced (" + cli.EnumText(phase) + ")"
					if done {
						state = "replaced"
					}
					line := fmt.Sprintf("the gossip key is %s, %s", state, cli.RolloutText(now.Rollout))
					return cli.RotationProgress{Lines: []string{line}, Done: done, Size: proto.Size(now)}, nil
				})
		},
	}, nil), &req.Force)
}

func newRotateGroupCommand(c *cli.Context) *cobra.Command {
	return c.AddChangeFlags(&cobra.Command{
		Use: "group NAME", Short: "Rotate a recipient group's key and re-encrypt its secrets",
		Long: `Rotate a recipient group's key and re-encrypt the group's secrets. A recipient group is the set
of nodes that can decrypt certain shared secrets. The key also rotates automatically when a node
leaves the group.

The secret values do not change. To replace a value, use "iapmesh set secret".`,
		Example: "  iapmesh rotate group proxies --wait",
		RunE: func(cmd *cobra.Command, args []string) error {
			return cli.HintNotFound("recipient-groups", cli.Change(cmd.Context(), c, iapmeshv1.InternalKeyServiceClient.RotateRecipientGroup,
				&iapmeshv1.RotateRecipientGroupRequest{Name: args[0]},
				func(t *cli.Table, resp *iapmeshv1.RotateRecipientGroupResponse) {
					g := resp.RecipientGroup
					t.Line("group %s has a new key (version %d) for %s", g.GetName(), g.GetVersion(),
						phrase.Count(len(g.GetMembers()), "node"))
				}))
		},
	}, nil)
}

func newRotateSessionKeysCommand(c *cli.Context) *cobra.Command {
	req := &iapmeshv1.RotateSigningKeysRequest{}
	kind := ""
	cmd := force(c.AddChangeFlags(&cobra.Command{
		Use: "session-keys", Short: "Rotate the keys that sign sessions and assertions",
		Long: `Rotate all session and assertion signing keys, or select keys by kind, node or region. Each new
key becomes active once every live node can verify it. Users stay signed in.

--wait skips nodes that are not responding, and names them in a warning. The exit status is still 0.
Each of these nodes replaces its key when it reconnects.

If a key has leaked, also revoke it with "iapmesh revoke session-key".`,
		Example: "  iapmesh rotate session-keys --wait\n  iapmesh rotate session-keys --kind session --node px-1",
		RunE: func(cmd *cobra.Command, _ []string) error {
			switch kind {
			case "":
			case "session":
				req.Kind = iapmeshv1.SigningKeyKind_SIGNING_KEY_KIND_SESSION
			case "assertion":
				req.Kind = iapmeshv1.SigningKeyKind_SIGNING_KEY_KIND_ASSERTION
			default:
				return cli.Usagef("--kind %.40q: expected session or assertion", kind)
			}

			resp, err := cli.Unary(cmd.Context(), c, iapmeshv1.KeyServiceClient.RotateSigningKeys, req)
			if err != nil {
				return err
			}

			names := sync.OnceValue(func() func(string) string { return nodeNames(cmd.Context(), c) })
			return c.FollowRotation(cmd.Context(), resp, "iapmesh get session-keys",
				func(ctx context.Context) (cli.RotationProgress, error) {
					now, err := cli.Unary(ctx, c, iapmeshv1.KeyServiceClient.ListSigningKeys,
						&iapmeshv1.ListSigningKeysRequest{Summary: true})
					return signingProgress(now, resp.Rotating, func(id string) string { return names()(id) }), err
				})
		},
	}, nil), &req.Force)

	f := cmd.Flags()
	f.StringVar(&req.Node, "node", "", "rotate only the session keys of this `NODE` (name or ID)")
	f.StringVar(&req.Region, "region", "", "rotate only keys in this `REGION`")
	f.StringVar(&kind, "kind", "", "rotate only keys of this `KIND`: session or assertion")
	return cmd
}

// maxSkipped limits how many skipped nodes a rotation's warning lists. The details list all of them.
const maxSkipped = 20

// signingProgress computes the progress of rotating the old keys from one poll. It calls names lazily, only
// for the details and the warning, because resolving names requires the status of every node.
func signingProgress(
	now *iapmeshv1.ListSigningKeysResponse, old []string, names func(string) string,
) cli.RotationProgress {
	lines, skipped, done := successors(now.GetKeys(), old, func(id string) string { return id })
	progress := cli.RotationProgress{Lines: lines[len(lines)-1:], Done: done, Size: proto.Size(now)}
	progress.Details = func() []string {
		named, _, _ := successors(now.GetKeys(), old, names)
		return named[:len(named)-1]
	}

	if len(skipped) > 0 {
		progress.Warning = func() string {
			_, named, _ := successors(now.GetKeys(), old, names)
			slices.Sort(named)
			return "the keys of these nodes were not replaced, because the nodes are not responding: " +
				phrase.Some(slices.Compact(named), maxSkipped) + ". Each node generates a new key when it " +
				"reconnects, and its old key stays valid in the meantime. If a key has leaked: iapmesh revoke " +
				"session-key KEY"
		}
	}
	return progress
}

// successors returns a progress line for the successor of each old key, followed by a summary line. done
// reports whether the successors are active on every live node. skipped lists the node of each key that the
// rotation does not wait for.
func successors(
	keys []*iapmeshv1.SigningKeyStatus, old []string, names func(string) string,
) (lines, skipped []string, done bool) {
	slot := func(k *iapmeshv1.SigningKey) [4]string {
		return [4]string{k.Kind.String(), k.Node, k.Region, k.RouteSelector}
	}
	rotating, newest := map[string]bool{}, map[[4]string]*iapmeshv1.SigningKeyStatus{}
	for _, kid := range old {
		rotating[kid] = true
	}

	later := func(a, b *iapmeshv1.SigningKeyStatus) bool {
		return b == nil || a.Key.AnnouncedAt.AsTime().After(b.Key.AnnouncedAt.AsTime())
	}
	for _, s := range keys {
		if later(s, newest[slot(s.Key)]) {
			newest[slot(s.Key)] = s
		}
	}

	done = true
	replaced := 0
	for _, s := range keys {
		if !rotating[s.Key.Kid] {
			continue
		}

		next := newest[slot(s.Key)]
		line := fmt.Sprintf("%s %s key: ", strings.TrimSuffix(s.Key.Region+"/"+names(s.Key.Node), "/"),
			cli.EnumText(s.Key.Kind))
		switch {
		case later(next, s):
			line += fmt.Sprintf("%s %s, %s", next.Key.Kid, cli.EnumText(next.Key.State),
				cli.RolloutText(next.Rollout))
			if s.Key.State != iapmeshv1.SigningKeyState_SIGNING_KEY_STATE_ACTIVE &&
				next.Key.State == iapmeshv1.SigningKeyState_SIGNING_KEY_STATE_ACTIVE && next.Rollout.GetComplete() {
				replaced++
			} else {
				done = false
			}
		case slices.ContainsFunc(s.Rollout.GetBehind(), // only the key's own node can generate the successor
			func(n *iapmeshv1.NodeBehind) bool { return n.NodeId == s.Key.Node && !n.Awaited }):
			line += "its node is not responding and will generate a new key when it reconnects"
			skipped = append(skipped, names(s.Key.Node))
		default:
			line += "waiting for the successor of " + s.Key.Kid
			done = false
		}
		lines = append(lines, line)
	}

	sum := fmt.Sprintf("replaced %d of %s", replaced, phrase.Count(len(lines), "key"))
	if !done {
		sum += " so far"
	}
	if len(skipped) > 0 {
		sum += fmt.Sprintf("; skipped %s of unresponsive nodes", phrase.Count(len(skipped), "key"))
	}
	return append(lines, sum), skipped, done
}
