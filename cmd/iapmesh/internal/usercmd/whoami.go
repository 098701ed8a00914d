package usercmd

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"errors"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/cmd/internal/userclient"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// identities is the output of "iapmesh whoami". A credential that does not exist is nil.
type identities struct {
	Profile *profileIdentity `json:"profile,omitempty"`
	Login   *loginIdentity   `json:"login,omitempty"`
}

type profileIdentity struct {
	File        string    `json:"file"`
	Name        string    `json:"name,omitempty"`
	TrustDomain string    `json:"trust_domain,omitempty"`
	Role        string    `json:"role,omitempty"`
	Zones       []string  `json:"zones,omitempty"`   // zones whose routes the session may edit
	Session     string    `json:"session,omitempty"` // only for a short-lived profile
	ExpiresAt   time.Time `json:"expires_at,omitzero"`
	Error       string    `json:"error,omitempty"` // why the mesh did not confirm the profile
}

type loginIdentity struct {
	SignInHost string   `json:"sign_in_host,omitempty"`
	Subject    string   `json:"subject,omitempty"`
	Email      string   `json:"email,omitempty"`
	Groups     []string `json:"groups,omitempty"`
	Device     string   `json:"device,omitempty"`
	Error      string   `json:"error,omitempty"` // why the mesh did not confirm the login
}

// NewWhoamiCommand returns the command "iapmesh whoami".
func NewWhoamiCommand(c *cli.Context) *cobra.Command {
	return &cobra.Command{
		Use: "whoami", Short: "Show your administrator profile and your user login",
		Long: `Show the identities that the CLI uses, whichever exist. An administrator profile is used to manage the mesh.
A user login, from "iapmesh login", is used to access applications.

Both are verified with the mesh, so a revoked or expired credential is shown with its error. The exit status
is 1 if the mesh does not confirm one of them, or if you have neither. The groups are those in your session
token, which does not include temporary groups.`,
		Example: "  iapmesh whoami\n  iapmesh whoami --profile staging -o json",
		RunE: func(cmd *cobra.Command, _ []string) error {
			who := identities{Profile: currentProfile(cmd.Context(), c), Login: currentLogin(cmd.Context(), c)}
			if who == (identities{}) {
				return cli.Hint(errors.New("you are not signed in and have no administrator profile"),
					"Sign in with \"iapmesh login HOST\" or \"iapmesh admin login CONSOLE\", or select a profile with --profile or IAPMESH_PROFILE.")
			}

			if err := c.Print(who, who.draw); err != nil {
				return err
			}
			if who.Profile != nil && who.Profile.Error != "" || who.Login != nil && who.Login.Error != "" {
				return cli.ErrReported
			}
			return nil
		},
	}
}

// currentProfile describes the selected administrator profile. It returns nil if no profile is selected and
// there is no default profile.
func currentProfile(ctx context.Context, c *cli.Context) *profileIdentity {
	file, _ := profile.Path(c.ProfileRef) // LoadProfile returns the same error
	p, err := c.LoadProfile()
	if fault.Is(err, fault.NotFound) && c.ProfileRef == "" && os.Getenv("IAPMESH_PROFILE") == "" {
		return nil
	}
	if err != nil {
		return &profileIdentity{File: file, Error: err.Error()}
	}

	who := &profileIdentity{File: file, Name: p.Name, TrustDomain: p.TrustDomain}
	if p.Session != nil {
		who.Session = p.Session.ID
	}
	if certificate, err := p.Credential(); err == nil { // on error, ownAdmin fails below
		who.ExpiresAt = certificate.Leaf.NotAfter
	}

	admin, zones, err := ownAdmin(ctx, c, p)
	switch {
	case err == nil:
		who.Name, who.Role, who.Zones = admin.Name, cli.EnumText(admin.Role), zones
	case cli.RefusesProfile(err) && p.Session == nil:
		who.Error = "the mesh refuses this profile: it was revoked, or belongs to another mesh"
	default:
		who.Error = err.Error()
	}
	return who
}

// ownAdmin returns the mesh's record of the administrator who holds the profile's key, and their zones.
func ownAdmin(ctx context.Context, c *cli.Context, p *profile.Profile) (*iapmeshv1.Admin, []string, error) {
	key, err := p.PrivateKey()
	if err != nil {
		return nil, nil, err
	}
	resp, err := cli.Unary(ctx, c, iapmeshv1.AdminServiceClient.ListAdmins, nil)
	if err != nil {
		return nil, nil, err
	}

	for _, a := range resp.Admins {
		if ed25519.PublicKey(a.PublicKey).Equal(key.Public()) && a.RevokedAt == nil {
			return a, nil, nil
		}
	}
	for _, s := range resp.Sessions {
		if ed25519.PublicKey(s.PublicKey).Equal(key.Public()) {
			return &iapmeshv1.Admin{Name: cmp.Or(s.Email, s.Subject), Role: s.Role}, s.Zones, nil
		}
	}
	return nil, nil, errors.New("the mesh has no active administrator with this profile's key")
}

// currentLogin describes the user's stored login, or returns nil if there is none.
func currentLogin(ctx context.Context, c *cli.Context) *loginIdentity {
	host, user, err := userclient.Client{Timeout: c.Timeout, Progress: c.Stderr}.Identity(ctx)
	switch {
	case host == "" && fault.Is(err, fault.Unauthenticated):
		return nil
	case err != nil:
		return &loginIdentity{SignInHost: host, Error: err.Error()}
	}
	return &loginIdentity{SignInHost: host, Subject: user.Subject, Email: user.Email, Groups: user.Groups,
		Device: user.Device.Name()}
}

func (who identities) draw(t *cli.Table) {
	if p := who.Profile; p != nil {
		expires := ""
		if !p.ExpiresAt.IsZero() {
			expires = p.ExpiresAt.Format(time.RFC3339)
		}
		t.Fields("administrator", p.Name, "role", p.Role, "zones", strings.Join(p.Zones, ", "),
			"mesh", p.TrustDomain, "profile", p.File, "session", p.Session, "expires", expires, "error", p.Error)
	}

	if who.Profile != nil && who.Login != nil {
		t.Line("")
	}
	if l := who.Login; l != nil {
		t.Fields("user", cmp.Or(l.Email, l.Subject), "account", l.Subject, "groups", strings.Join(l.Groups, ", "),
			"device", l.Device, "sign-in host", l.SignInHost, "error", l.Error)
	}
}
