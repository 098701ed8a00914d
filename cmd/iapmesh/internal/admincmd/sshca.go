package admincmd

import (
	"context"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// NewSSHCACommand returns the command "iapmesh ssh-ca".
func NewSSHCACommand(c *cli.Context) *cobra.Command {
	return &cobra.Command{
		Use: "ssh-ca ROUTE", Short: "Print the SSH CA public keys that a route's servers must trust",
		Long: `Print the public keys of the certificate authorities (CAs) that proxies use to log in to the
servers behind an ssh:// route. Save the output on each server and point TrustedUserCAKeys in
sshd_config at the file.

The output does not change when proxies join or leave. It changes when you run "iapmesh rotate ssh-ca",
revoke a node that holds one of the CAs, or extend the route to another region or to proxies with a
different --routes selector.`,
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
		Use: "ssh-ca", Short: "Rotate the certificate authorities (CAs) that SSH servers trust",
		Long: `Rotate the certificate authorities (CAs) trusted by the servers behind ssh:// routes. The new
CAs appear in the output of "iapmesh ssh-ca" immediately and start signing one day later. Deploy the
new CA file within that day, or logins will fail. The old CAs are dropped from the output an hour
after the switch.

Use --force to skip the wait, even for a rotation that is already in progress. If a node is
compromised, revoke the node instead: that replaces every CA it holds, including pending CAs.`,
		Example: "  iapmesh rotate ssh-ca --region eu-west",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return cli.Change(cmd.Context(), c, iapmeshv1.SSHServiceClient.RotateSSHCA, req,
				func(t *cli.Table, resp *iapmeshv1.RotateSSHCAResponse) {
					for _, k := range resp.Keys {
						when := "now"
						if k.ActiveAt == nil {
							when = "from " + phrase.Time(k.AnnouncedAt.AsTime().Add(keyring.SSHOverlap))
						}
						t.Line("SSH CA %s of %s signs %s", k.Kid, k.Region, when)
					}
					for _, line := range serversToUpdate(resp.Routes) {
						t.Line("%s", line)
					}
				})
		},
	}, nil)

	cmd.Flags().StringVar(&req.Region, "region", "", "rotate only the CAs for this `REGION`")
	cmd.Flags().BoolVar(&req.Force, "force", false, "activate the new CAs immediately and revoke the old CAs")
	return cmd
}

// serversToUpdate returns an output line that lists the routes whose SSH servers need a new CA file, or nil
// if there are none.
func serversToUpdate(routes []string) []string {
	if len(routes) == 0 {
		return nil
	}
	return []string{"the SSH servers behind these routes need the new CA file (iapmesh ssh-ca ROUTE): " +
		strings.Join(routes, ", ")}
}

// warnOfKeptSSHCAs warns that a quarantine does not replace the SSH CAs, if the mesh has any. remedy is the
// command or flag to suggest instead.
func warnOfKeptSSHCAs(ctx context.Context, c *cli.Context, remedy string) {
	// Best effort: the quarantine has already succeeded.
	resp, _ := cli.Unary(ctx, c, iapmeshv1.KeyServiceClient.ListSigningKeys,
		&iapmeshv1.ListSigningKeysRequest{Summary: true})
	if slices.ContainsFunc(resp.GetKeys(), func(k *iapmeshv1.SigningKeyStatus) bool {
		return k.Key.GetKind() == iapmeshv1.SigningKeyKind_SIGNING_KEY_KIND_SSH
	}) {
		c.Note("warning: a quarantine does not replace the SSH CAs. An attacker who controls a proxy or control "+
			"node can still log in to the servers behind its ssh:// routes. To prevent that, use %s", remedy)
	}
}
