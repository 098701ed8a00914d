package hostcmd

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/bootstrap"
	"github.com/iapmesh/iapmesh/node/control/restore"
	"github.com/iapmesh/iapmesh/node/control/restore/backup"
)

const (
	otherOwnerHint = "Use the stored profile of an owner who existed at that time and is not revoked. It may " +
		"have expired. If there is none, add --new-owner NAME."
	replacedCANote = "The mesh's CA has expired, or expires within a day, so the restore replaces it. All " +
		"other nodes must rejoin with new provisioning keys, and other administrators need new profiles."
)

// ownerFlags holds the flags that select the owner who signs "recover" and "restore snapshot --new-mesh".
type ownerFlags struct{ newOwner, profileOut string }

func (f *ownerFlags) register(cmd *cobra.Command) {
	cmd.Flags().StringVar(&f.newOwner, "new-owner", "",
		"create an owner with this `NAME`, if you have no profile of an existing owner")
	cmd.Flags().StringVar(&f.profileOut, "profile-out", "",
		"with --new-owner, `FILE|NAME` to save the new profile as (default: --profile, then \"default\")")
}

// offlineOwner is the owner who signs an offline restore or recovery, and administers the mesh afterward.
type offlineOwner struct {
	profile  *profile.Profile
	ref      string         // where the profile is saved
	created  *keyring.Admin // nil for an existing owner
	key      ed25519.PrivateKey
	rejected bool // whether an aggregator has rejected the selected profile
}

// owner loads the selected profile, or generates the key of a new owner.
func (f *ownerFlags) owner(c *cli.Context) (*offlineOwner, error) {
	if f.newOwner == "" {
		if f.profileOut != "" {
			return nil, cli.Usagef("--profile-out requires --new-owner")
		}
		p, err := c.LoadProfile()
		if fault.Is(err, fault.NotFound) {
			return nil, cli.Hint(err, "If no owner's profile is left, add --new-owner NAME to this command.")
		}
		return &offlineOwner{profile: p, ref: c.ProfileRef}, err
	}

	o, err := newOfflineOwner(f.newOwner)
	if err != nil {
		return nil, err
	}
	if o.ref, err = c.NewProfilePath(cmp.Or(f.profileOut, c.ProfileRef)); err != nil {
		return nil, err
	}

	// The selected profile is optional here, but it may know a later epoch.
	if p, err := c.LoadProfile(); err == nil {
		o.profile.Revoked = p.Revoked
	}
	return o, nil
}

func newOfflineOwner(name string) (*offlineOwner, error) {
	p := &profile.Profile{Name: name}
	key, err := profile.GenerateKey(p)
	if err != nil {
		return nil, err
	}

	created, err := keyring.NewAdmin(name, keyring.Owner, key.Public().(ed25519.PublicKey), time.Now())
	if err != nil {
		return nil, err
	}
	return &offlineOwner{profile: p, created: &created, key: key}, nil
}

// askAuditLog returns the revocations recorded in the audit log.
func (o *offlineOwner) askAuditLog(
	ctx context.Context, c *cli.Context, q restore.Question, skip bool,
) []keyring.Denial {
	denials, unread := reportedDenials(ctx, c, q, skip)
	o.rejected = unread != nil && cli.RefusesProfile(unread)
	return denials
}

// sign implements bootstrap.Sign. It refuses to sign if an aggregator rejected the profile. A revoked owner
// cannot read their own revocation from an aggregator, so the rejection is the only evidence of it.
func (o *offlineOwner) sign(s *keyring.RestorationStatement) ([]byte, error) {
	switch {
	case o.created != nil:
		return ed25519.Sign(o.key, s.Message()), nil
	case o.rejected:
		return nil, cli.Hint(fault.New(fault.Denied, "an aggregator rejected the profile of %s, which has "+
			"probably been revoked", o.profile.Name),
			"%s If the aggregator is only out of date, stop it or add --without-audit-log.", otherOwnerHint)
	}
	return backup.Sign(o.profile, s)
}

// explain adds advice to err if the signer was rejected.
func (o *offlineOwner) explain(err error) error {
	if o.created == nil && fault.Is(err, fault.Denied) && !o.rejected {
		return cli.Hint(err, otherOwnerHint)
	}
	return err
}

// save writes the profile with the certificate of the recovered mesh, and adds the address of its control
// node. It fails only if the owner is left without a usable profile.
func (o *offlineOwner) save(c *cli.Context, recovered *bootstrap.Recovered) error {
	if recovered.ReplacedCA {
		c.Note(replacedCANote)
	}

	p := *o.profile
	profile.UseRecovered(&p, recovered.Owner.Certificate, recovered.Owner.Roots)
	p.Mesh, p.TrustDomain = recovered.MeshID, recovered.TrustDomain
	p.ForgetRevoked()
	if recovered.Before == "" { // no other control node is left
		p.ControlNodes, p.Learned = nil, nil
	}
	if !slices.Contains(p.ControlNodes, recovered.Address) {
		p.ControlNodes = append(slices.Clone(p.ControlNodes), recovered.Address)
		p.Learned = append(slices.Clone(p.Learned), recovered.Address)
	}

	path, err := profile.Path(o.ref)
	if err == nil && o.created != nil {
		_, err = p.Save(o.ref)
	} else if err == nil {
		err = profile.KeepRecovered(&p, o.ref)
	}
	if err != nil {
		return o.notSaved(c, recovered, err)
	}

	c.Note("Profile %s of owner %s is valid for 90 days, and points to %s.", path, p.Name, recovered.Address)
	if o.created != nil {
		c.Note("Nodes that do not know this owner keep serving from stale state until you restart them. " +
			"Before you confirm, revoke the administrators who have left: iapmesh get admins")
	}
	return nil
}

func (o *offlineOwner) notSaved(c *cli.Context, recovered *bootstrap.Recovered, err error) error {
	if credential, credErr := o.profile.Credential(); credErr != nil || recovered.ReplacedCA ||
		time.Now().After(credential.Leaf.NotAfter) {
		return cli.Hint(err, "The control node is ready, but the owner's profile was not saved. Start the node, "+
			"then run: iapmesh recover admin NAME --profile-out FILE")
	}

	c.Note("warning: the profile was not updated (%v). Make sure that its control_nodes include %s, and run "+
		"\"iapmesh renew admin\" before its certificate expires.", err, recovered.Address)
	return nil
}
