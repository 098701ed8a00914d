package admincmd

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// AdminCommands returns the commands that manage administrator profiles.
func AdminCommands(c *cli.Context) []*cobra.Command {
	return []*cobra.Command{
		newAdminIssueCommand(c), newAdminRevokeCommand(c), newAdminRenewCommand(c),
	}
}

func newAdminRenewCommand(c *cli.Context) *cobra.Command {
	return &cobra.Command{
		Use: "renew admin", Short: "Renew your administrator certificate for 90 days",
		Long: `Renew the certificate in your administrator profile for 90 days. This also refreshes the CA
certificates and control node addresses that the profile stores. Copies of the file are not renewed.

An expired certificate cannot be renewed. Ask another administrator to issue you a new profile, or,
if there is no other administrator, use "iapmesh recover admin".`,
		Example: "  iapmesh renew admin",
		RunE:    func(cmd *cobra.Command, _ []string) error { return renewAdmin(cmd.Context(), c) },
	}
}

func renewAdmin(ctx context.Context, c *cli.Context) error {
	p, err := c.LoadProfile()
	if err != nil {
		return err
	}

	key, err := p.PrivateKey()
	if err != nil {
		return err
	}
	csr, err := keyring.NewCSR(key)
	if err != nil {
		return err
	}

	resp, err := cli.Unary(ctx, c, iapmeshv1.AdminServiceClient.RenewAdmin,
		&iapmeshv1.RenewAdminRequest{Csr: csr})
	if err != nil {
		return err
	}

	renewed := *p
	path, until, err := saveProfile(ctx, c, &renewed, c.ProfileRef, resp.Certificate, resp.Bundle)
	if err != nil {
		return cli.Hint(err, "The old certificate still works. Make sure the profile is writable, then try again.")
	}
	return c.Print(resp, func(t *cli.Table) {
		t.Line("administrator %s: certificate renewed until %s, in %s", p.Name, until, path)
	})
}

// saveProfile saves a profile with a new certificate and the mesh's current CA roots and control node
// addresses. It returns the file's path and the certificate's expiry.
func saveProfile(
	ctx context.Context, c *cli.Context, p *profile.Profile, ref string, certificate []byte, roots [][]byte,
) (path, until string, err error) {
	p.Certificate, p.Revoked = profile.CertificatePEM(certificate), c.Client.Last()
	if len(roots) > 0 {
		p.Roots = profile.CertificatePEM(roots...)
	}
	credential, err := p.Credential()
	if err != nil {
		return "", "", fault.New(fault.Internal, "the returned certificate does not match this "+
			"profile's key: %w", err)
	}

	status, _ := c.StatusSummary(ctx)
	var addresses []string
	for _, n := range status.GetNodes() {
		if cli.HasRole(n.Node, iapmeshv1.Role_ROLE_CONTROL) && n.Node.State == iapmeshv1.NodeState_NODE_STATE_ACTIVE &&
			n.Node.Addresses.GetMesh() != "" {
			addresses = append(addresses, n.Node.Addresses.Mesh)
		}
	}
	if len(addresses) > 0 { // otherwise keep the old addresses, which have worked so far
		profile.LearnControlNodes(p, addresses)
	}

	path, err = p.Save(ref)
	return path, phrase.Time(credential.Leaf.NotAfter), err
}

func newAdminIssueCommand(c *cli.Context) *cobra.Command {
	var out, role string
	cmd := c.AddChangeFlags(&cobra.Command{
		Use:   "issue admin NAME --role ROLE --profile-out FILE",
		Short: "Add an administrator and write their profile to a file",
		Long: `Add an administrator and write their profile to a new file that only you can read. Share the
file over a secure channel: anyone who has it can act as that administrator. The profile expires
after 90 days unless it is renewed with "iapmesh renew admin".

Roles:

  viewer    Has read-only access.
  operator  Can also end sessions, block users and devices, and make reversible changes such as
            suspending keys and quarantining nodes.
  owner     Has full access.`,
		Example: "  iapmesh issue admin bob --role operator --profile-out bob.json",
		RunE: func(cmd *cobra.Command, args []string) error {
			return issueAdmin(cmd.Context(), c, args[0], role, out)
		},
	}, nil)
	cmd.Flags().StringVar(&out, "profile-out", "", "`FILE|NAME` to save the new profile as")
	cmd.Flags().StringVar(&role, "role", "", "the administrator's `ROLE`: viewer, operator or owner")
	return cmd
}

func issueAdmin(ctx context.Context, c *cli.Context, name, role, out string) error {
	wanted, err := cli.ParseAdminRole(role)
	if err != nil {
		return err
	}
	own, err := c.LoadProfile()
	if err != nil {
		return err
	}
	path, err := c.NewProfilePath(out)
	if err != nil {
		return err
	}
	key, err := cli.NewPendingKey(path, name)
	if err != nil {
		return err
	}

	resp, err := cli.Unary(ctx, c, iapmeshv1.AdminServiceClient.IssueAdmin,
		&iapmeshv1.IssueAdminRequest{Name: name, Csr: key.CSR, Role: wanted})
	if err != nil {
		return key.Failed(err, profile.OutcomeUnknown(err))
	}

	issued := profile.Profile{Mesh: own.Mesh, TrustDomain: own.TrustDomain, Name: name,
		ControlNodes: own.ControlNodes, Key: key.PEM}
	// Treat these addresses as learned, so that the mesh's own addresses replace them. They come from the
	// issuing administrator's profile, and may point to a tunnel.
	issued.Learned = own.ControlNodes
	_, until, err := saveProfile(ctx, c, &issued, path, resp.Certificate, resp.Bundle)
	if err != nil {
		return key.Failed(err, true)
	}
	key.Remove()

	return c.PrintChange(ctx, resp, func(t *cli.Table) {
		t.Line("administrator %s (%s): profile %s, valid until %s, role %s", name, resp.Admin.GetId(), path, until, role)
	})
}

func newAdminRevokeCommand(c *cli.Context) *cobra.Command {
	req := &iapmeshv1.RevokeAdminRequest{}
	return c.AddChangeFlags(&cobra.Command{
		Use: "revoke admin ADMIN", Short: "Permanently revoke an administrator's access",
		Long: `Permanently revoke an administrator by name or ID, for example to offboard them or because
their profile leaked. Their open connections are closed, and the name can be reused.

Profiles that the administrator issued remain valid. After the revocation, the command searches the
audit log and lists them, along with any profiles that they issued in turn.

You cannot revoke yourself. If your own profile was stolen, ask another administrator to revoke it.
If you are the only administrator, add a second owner first with "iapmesh issue admin".`,
		Example: "  iapmesh revoke admin bob --reason \"left the company\" --wait",
		RunE: func(cmd *cobra.Command, args []string) error {
			req.Admin = args[0]
			return revokeAdmin(cmd.Context(), c, req)
		},
	}, &req.Reason)
}

func revokeAdmin(ctx context.Context, c *cli.Context, req *iapmeshv1.RevokeAdminRequest) error {
	resp, err := cli.Unary(ctx, c, iapmeshv1.AdminServiceClient.RevokeAdmin, req)
	if fault.Is(err, fault.Unavailable) {
		return denyLeaderless(ctx, c, keyring.Denial{Kind: keyring.DenyAdmin, Value: req.Admin, Reason: req.Reason},
			nil, err)
	}
	if err != nil {
		return cli.HintNotFound("admins", err)
	}

	denial := keyring.Denial{Kind: keyring.DenyAdmin, Value: resp.Admin.GetId(), Reason: req.Reason}
	c.AwaitChange = (&delivery{c: c, denials: []keyring.SignedDenial{{Denial: denial}}}).await

	defer noteIssuedProfiles(ctx, c, resp.Admin.GetId())
	return c.PrintChange(ctx, resp, func(t *cli.Table) {
		t.Line("revoked administrator %s (%s)", resp.Admin.GetName(), resp.Admin.GetId())
	})
}
