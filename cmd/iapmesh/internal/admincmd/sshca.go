package admincmd

import (
	"context"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// NewSSHCACommand returns the command "iapmesh ssh-ca".
func NewSSHCACommand(c *cli.Context) *cobra.Command {
	return &cobra.Command{
		Use: "ssh-ca ROUTE", Short: "Print the file that the SSH servers of a route trust",
		Long: `Print the public keys of the certificate authorities (CAs) with which proxies log in to the servers of an
ssh:// route. Store them on each server, in the file that TrustedUserCAKeys in sshd_config names.

The file stays the same when proxies join or leave. It changes after "iapmesh rotate ssh-ca", when you revoke
a node that has one of the CAs, and when the route gets another region or proxies with another --routes.`,
		Example: "  iapmesh ssh-ca build > iapmesh_ca.pub",
		RunE: func(cmd *cobra.Command, args []string) error {
			resp, err := cli.Unary(cmd.Context(), c, iapmeshv1.SSHServiceClient.GetSSHCA,
				&iapmeshv1.GetSSHCARequest{Route: args[0]})
			if err != nil {
				return cli.HintNotFound("routes", err)
			}
			if err := c.AwaitRollout(cmd.Context(), resp.Rollout); err != nil {
				return err
			}
			for _, w := range resp.Warnings {
				c.Note("warning: %s", w)
			}
			if c.Output != "table" {
				return c.Print(resp, nil)
			}
			_, err = io.WriteString(c.Stdout, resp.TrustedUserCaKeys)
			return err
		},
	}
}

func newRotateSSHCACommand(c *cli.Context) *cobra.Command {
	req := &iapmeshv1.RotateSSHCARequest{}
	cmd := c.AddChangeFlags(&cobra.Command{
		Use: "ssh-ca", Short: "Replace the certificate authorities (CAs) that SSH servers trust",
		Long: `Replace the certificate authorities (CAs) that the servers of ssh:// routes trust. The new CAs are in
the file of "iapmesh ssh-ca" at once, and sign a day later. Give the servers the new file within that day, or
nobody can log in to them. An hour after that, the file no longer has the old CAs.

--force ends the wait, also of a rotation that has begun. If a node is stolen, revoke it instead: that
replaces all CAs that it has, also the next ones.`,
		Example: "  iapmesh rotate ssh-ca --region eu-west",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return cli.Change(cmd.Context(), c, iapmeshv1.SSHServiceClient.RotateSSHCA, req,
				func(t *cli.Table, resp *iapmeshv1.RotateSSHCAResponse) {
					for _, k := range resp.Keys {
						when := "now"
						if k.ActiveAt == nil {
							when = "from " + k.AnnouncedAt.AsTime().Add(keyring.SSHOverlap).Format(time.RFC3339)
						}
						t.Line("SSH CA %s of %s signs %s", k.Kid, k.Region, when)
					}
					for _, line := range serversToUpdate(resp.Routes) {
						t.Line("%s", line)
					}
				})
		},
	}, nil)
	cmd.Flags().StringVar(&req.Region, "region", "", "only the CAs of this `REGION`")
	cmd.Flags().BoolVar(&req.Force, "force", false, "sign with the new CAs at once, and revoke the old ones")
	return cmd
}

// serversToUpdate is a line about the routes whose SSH CA is replaced, if there are any.
func serversToUpdate(routes []string) []string {
	if len(routes) == 0 {
		return nil
	}
	return []string{"the SSH servers of these routes need the new file (iapmesh ssh-ca ROUTE): " +
		strings.Join(routes, ", ")}
}

// warnOfKeptSSHCAs says what a quarantine does not end, if the mesh has an SSH CA.
func warnOfKeptSSHCAs(ctx context.Context, c *cli.Context, cure string) {
	resp, _ := cli.Unary(ctx, c, iapmeshv1.KeyServiceClient.ListSigningKeys, // the quarantine stands without it
		&iapmeshv1.ListSigningKeysRequest{Summary: true})
	if slices.ContainsFunc(resp.GetKeys(), func(k *iapmeshv1.SigningKeyStatus) bool {
		return k.Key.GetKind() == iapmeshv1.SigningKeyKind_SIGNING_KEY_KIND_SSH
	}) {
		c.Note("warning: a quarantine does not replace the SSH CAs. A thief of a proxy or control node can still log "+
			"in to the servers of its ssh:// routes. To end that, use %s", cure)
	}
}
