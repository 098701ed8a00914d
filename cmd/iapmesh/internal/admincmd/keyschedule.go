package admincmd

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func newKeyScheduleCommand(c *cli.Context) *cobra.Command {
	var interval, grace time.Duration
	rotator, off := "", false
	cmd := c.AddChangeFlags(&cobra.Command{
		Use: "schedule key KEY", Short: "Schedule automatic rotation of a provisioning key",
		Long: `Have a node rotate a provisioning key at a fixed interval, and always before the key expires.
This rotator node generates each new key and saves it to the secret store configured under "rotate"
in its node.yaml. The old key keeps working until the grace period ends.

Choose a node that you trust: it can create keys with the same permissions as this key. Use --off to
remove the schedule.`,
		Example: `  iapmesh schedule key us-east-proxies --rotate-every 168h --grace 24h --rotator px-1
  iapmesh schedule key us-east-proxies --off`,
		RunE: func(cmd *cobra.Command, args []string) error {
			req := &iapmeshv1.ScheduleKeyRequest{Key: args[0]}
			switch given := interval != 0 || rotator != "" || cmd.Flags().Changed("grace"); {
			case off == given, given && (interval == 0 || rotator == ""):
				return cli.Usagef("specify --rotate-every and --rotator, or --off")
			case given:
				req.RotateEvery, req.RotateGrace, req.Rotator = durationpb.New(interval), durationpb.New(grace), rotator
			}

			return cli.HintNotFound("keys", cli.Change(cmd.Context(), c, iapmeshv1.RotationServiceClient.ScheduleKey, req,
				func(t *cli.Table, resp *iapmeshv1.ScheduleKeyResponse) {
					if off {
						t.Line("key %s (%s) is no longer rotated by a node", resp.Key.Id, resp.Key.Name)
						return
					}
					t.Line("key %s (%s): %s", resp.Key.Id, resp.Key.Name, scheduleText(resp.Key))
					t.Line("configure where to store new keys in that node's node.yaml: rotate: [{key: %s, "+
						"secret_store: …}]",
						resp.Key.Name)
				}))
		},
	}, nil)

	f := cmd.Flags()
	cli.DurationVar(f, &interval, "rotate-every", 0, "interval between rotations")
	cli.DurationVar(f, &grace, "grace", 24*time.Hour, "how long the old key remains valid after each rotation")
	f.StringVar(&rotator, "rotator", "", "name or ID of the `NODE` that generates new keys")
	f.BoolVar(&off, "off", false, "remove the schedule")
	return cmd
}

// scheduleText describes a key's rotation schedule. It returns "" if the key has no schedule.
func scheduleText(k *iapmeshv1.ProvisioningKey) string {
	if k.RotateEvery == nil {
		return ""
	}
	text := fmt.Sprintf("every %s by %s, grace %s", phrase.Short(k.RotateEvery.AsDuration()), k.Rotator,
		phrase.Short(k.RotateGrace.AsDuration()))
	if k.RotateRequested {
		text += "; rotation requested"
	}
	return text
}

// rotateByRotator asks the key's rotator node to generate a successor, and follows the rotation.
func rotateByRotator(ctx context.Context, c *cli.Context, key string) error {
	resp, err := cli.Unary(ctx, c, iapmeshv1.RotationServiceClient.RequestKeyRotation,
		&iapmeshv1.RequestKeyRotationRequest{Key: key})
	if fault.Is(err, fault.Conflict) {
		err = cli.Hint(err, "To add a schedule: iapmesh schedule key %s --rotate-every … --rotator NODE", key)
	}
	if err != nil {
		return cli.HintNotFound("keys", err)
	}

	old := resp.Key.Id
	return c.FollowRotation(ctx, resp, "iapmesh get keys, and the log of node "+resp.Key.Rotator,
		func(ctx context.Context) (cli.RotationProgress, error) {
			now, err := cli.Unary(ctx, c, iapmeshv1.KeyServiceClient.ListKeys, nil)
			line := "asked node " + resp.Key.Rotator + " to rotate key " + old
			for _, k := range now.GetKeys() {
				switch {
				case k.Predecessor == old && k.State == iapmeshv1.KeyState_KEY_STATE_ACTIVE:
					resp.Key = k
					return cli.RotationProgress{Lines: cli.KeyLines("rotated "+old+"; new", k), Done: true}, nil
				case k.Id == old && k.Successor == "" &&
					(k.State == iapmeshv1.KeyState_KEY_STATE_REVOKED || k.RotateEvery == nil):
					return cli.RotationProgress{}, fault.New(fault.Conflict,
						"key %s will not be rotated: it was revoked or no longer has a schedule", old)
				case k.Predecessor == old && k.ProposedBy != "" && k.State == iapmeshv1.KeyState_KEY_STATE_PENDING:
					line = fmt.Sprintf("successor %s is proposed and is being written to the secret store", k.Id)
				}
			}
			return cli.RotationProgress{Lines: []string{line}, Size: proto.Size(now)}, err
		})
}
