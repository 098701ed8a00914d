package admincmd

import (
	"context"
	"strings"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func newRevokeDeviceCommand(c *cli.Context) *cobra.Command {
	block := false
	cmd := newRevokeTargetCommand(c, iapmeshv1.RevokeTarget_REVOKE_TARGET_DEVICE, &cobra.Command{
		Use:   "device AUTHORITY/ID",
		Short: "End a managed device's sessions, or block a lost or stolen device",
		Long: `End all sessions that presented a managed device's certificate, in every region, and close
their connections. Sessions that did not present the certificate are not affected, even on the same
device. The command reports whose sessions ended, and warns if there were none.

AUTHORITY is the name of the DeviceAuthority. The ID is case-insensitive and is shown by
"iapmesh get sessions". If the authority uses "id: serial", you can paste the serial number as
OpenSSL, Vault or Windows prints it.

Without --block, the device passes its next device check. With --block, it fails every check, even
with a new certificate, until you run "iapmesh unblock device". Users can still sign in on the device
without its certificate and access routes that do not require a managed device, so if it was stolen,
also run "iapmesh revoke user".` + withoutLeader,
		Example: "  iapmesh revoke device laptops/C02XK1 --block --reason \"laptop lost\" --wait",
	}, func(_ *cobra.Command, req *iapmeshv1.RevokeRequest) (bool, error) {
		value, err := keyring.DeviceValue(joinSerialLines(req.Value))
		if err != nil {
			return false, cli.Usage(err)
		}
		req.Value, req.Block = value, block
		return false, nil
	})
	cmd.Flags().BoolVar(&block, "block", false,
		"also block new sign-ins with this device until it is unblocked")
	return cmd
}

// joinSerialLines replaces the tabs and line breaks in a pasted serial number with spaces, because a device
// ID cannot contain them.
func joinSerialLines(device string) string {
	if !strings.ContainsAny(device, "\t\r\n") || identity.SerialName(device) == "" {
		return device
	}

	authority, id, _ := strings.Cut(device, "/")
	return authority + "/" + strings.Join(strings.Fields(id), " ")
}

// printRevokedDevice prints the result of revoking or blocking a device.
func printRevokedDevice(
	ctx context.Context, c *cli.Context, req *iapmeshv1.RevokeRequest, resp *iapmeshv1.RevokeResponse,
) error {
	for _, text := range resp.Warnings {
		c.Note("warning: %s", text)
	}

	lines := []string{"revoked device " + resp.Resolved}
	if req.Block {
		lines[0] = "blocked device " + resp.Resolved
	}
	if ended := resp.Ended; ended.GetCount() > 0 {
		lines = append(lines, "ended "+phrase.Count(ended.Count, "session")+" of "+strings.Join(ended.Users, ", "),
			"sessions that did not present its certificate remain active, even on this device; if it is lost, run "+
				"iapmesh revoke user")
	}

	err := c.PrintChange(ctx, resp, func(t *cli.Table) {
		for _, line := range lines {
			t.Line("%s", line)
		}
	})
	if err != nil { // --wait failed, but the revocation is still committed
		c.Note("%s", strings.Join(lines, "; "))
	}
	return err
}

// liftAccountOrDevice lifts the revocation of an account (PROVIDER/SUBJECT) or a device (AUTHORITY/ID),
// whichever exists. A "user:" or "device:" prefix disambiguates the name.
func liftAccountOrDevice(ctx context.Context, c *cli.Context, name string) error {
	const (
		userResult   = "deleted the revocation of user %s; sessions and tokens from before stay ended"
		deviceResult = "deleted the revocation of device %s; earlier sessions remain revoked"
	)

	if account, ok := strings.CutPrefix(name, "user:"); ok {
		return liftAccount(ctx, c, account, userResult)
	}
	if device, ok := strings.CutPrefix(name, "device:"); ok {
		return liftDevice(ctx, c, device, deviceResult)
	}

	list, err := cli.Unary(ctx, c, iapmeshv1.RevocationServiceClient.ListRevocations, nil)
	if err != nil {
		return err
	}

	serial := identity.SerialName(name)
	isUser, isDevice, isSerial := false, false, false
	for _, s := range list.Revocations {
		r := s.Revocation
		isUser = isUser || r.Kind == iapmeshv1.RevocationKind_REVOCATION_KIND_SUBJECT && r.Value == name
		if r.Kind == iapmeshv1.RevocationKind_REVOCATION_KIND_DEVICE {
			isDevice = isDevice || r.Value == strings.ToLower(name)
			isSerial = isSerial || serial != "" && identity.SerialName(r.Value) == serial
		}
	}

	switch {
	case isUser && isDevice:
		return cli.Usagef("both a user and a device with this name are revoked: specify user:%s "+
			"or device:%s", name, name)
	case isDevice, isSerial && !isUser:
		return liftDevice(ctx, c, name, deviceResult)
	}
	return liftAccount(ctx, c, name, userResult)
}

// liftDevice lifts the revocation of a device. result is the line to print, with a %s for the device's name.
func liftDevice(ctx context.Context, c *cli.Context, device, result string) error {
	resp, err := cli.Unary(ctx, c, iapmeshv1.RevocationServiceClient.LiftRevocation,
		&iapmeshv1.LiftRevocationRequest{Value: device, Kind: iapmeshv1.RevocationKind_REVOCATION_KIND_DEVICE})
	if err != nil {
		return err
	}
	return c.PrintChange(ctx, resp, func(t *cli.Table) {
		t.Line(result, device)
	})
}
