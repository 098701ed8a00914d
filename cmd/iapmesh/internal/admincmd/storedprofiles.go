package admincmd

import (
	"context"
	"fmt"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// The notes in this file list the stored profiles that remain valid after a revocation. They are printed to
// standard error after the revocation, and never change the exit status.

const (
	listProfilesTimeout = 3 * time.Second
	findIssuersTimeout  = 10 * time.Second

	// issueTimeMargin allows for clock skew between successive leaders.
	issueTimeMargin = time.Hour
)

func listProfiles(ctx context.Context, c *cli.Context) ([]*keyring.Admin, error) {
	resp, err := iapmeshv1.NewAdminServiceClient(c.LeaderConn()).ListAdmins(ctx, &iapmeshv1.ListAdminsRequest{})

	var profiles []*keyring.Admin
	for _, admin := range resp.GetAdmins() {
		profiles = append(profiles, state.AdminOf(admin))
	}
	return profiles, err
}

func profileText(p *keyring.Admin) string {
	status := "valid until " + p.ExpiresAt.UTC().Format(time.DateOnly)
	switch {
	case !p.RevokedAt.IsZero():
		status = "revoked"
	case p.Check(time.Now()) != nil:
		status = "expired"
	}
	return p.Name + " (" + p.ID + "), " + string(p.Role) + ", " + status
}

// noteStoredProfiles names the valid profiles after a user was blocked, because the mesh does not know who
// holds each profile.
func noteStoredProfiles(ctx context.Context, c *cli.Context) {
	ctx, cancel := context.WithTimeout(ctx, listProfilesTimeout)
	defer cancel()

	profiles, _ := listProfiles(ctx, c) // on error, the warning names no profiles
	c.Note("%s", storedProfilesWarning(profiles, time.Now()))
}

// storedProfilesWarning returns a one-line warning. It names the valid profiles if the names fit, and
// otherwise the command that lists them.
func storedProfilesWarning(profiles []*keyring.Admin, now time.Time) string {
	const (
		format = "Stored administrator profiles stay valid (%s). Revoke any of the user's: " +
			"iapmesh revoke admin NAME"
		maxWidth = 120
	)

	var names []string
	for _, p := range profiles {
		if p.Check(now) == nil {
			names = append(names, p.Name)
		}
	}

	text := fmt.Sprintf(format, strings.Join(names, ", "))
	if len(names) == 0 || len(text) > maxWidth {
		return fmt.Sprintf(format, "iapmesh get admins")
	}
	return text
}

// noteIssuedProfiles lists the profiles that a revoked profile issued, directly or through other profiles.
func noteIssuedProfiles(ctx context.Context, c *cli.Context, id string) {
	ctx, cancel := context.WithTimeout(ctx, min(c.Timeout, findIssuersTimeout))
	defer cancel()

	profiles, _ := listProfiles(ctx, c) // on error, the check below prints a warning
	tree := issuerTree{profiles: profiles, issuers: map[string]string{}}
	for _, p := range profiles {
		if p.ID == id {
			tree.revoked = p
		}
	}
	if tree.revoked == nil {
		c.Note("warning: any profiles that this administrator issued remain valid, and could not be listed. "+
			"To check again: iapmesh revoke admin %s", id)
		return
	}

	if err := tree.readIssuers(ctx, c); err != nil {
		c.Note("warning: could not search the whole audit log for profiles that %s issued: %v",
			tree.revoked.Name, err)
	}
	tree.note(c)
}

// issuerTree records who issued each stored profile, in order to find the descendants of a revoked profile.
type issuerTree struct {
	revoked  *keyring.Admin
	profiles []*keyring.Admin
	issuers  map[string]string // issuer by profile ID, as in the audit log, such as admin/ana
}

// readIssuers fills in t.issuers from the audit log. On error, it keeps the entries found so far.
func (t *issuerTree) readIssuers(ctx context.Context, c *cli.Context) error {
	status, _, err := c.StatusForSearch(ctx, &iapmeshv1.GetStatusRequest{Summary: true})
	if err != nil {
		return err
	}
	aggregators, err := cli.PickAggregators(status, "")
	if err != nil {
		return err
	}

	req := &iapmeshv1.QueryRequest{Kind: string(audit.KindAdmin),
		From: timestamppb.New(t.revoked.CreatedAt.Add(-issueTimeMargin))}
	return c.AskAggregators(ctx, aggregators, req, func(found *iapmeshv1.QueryResponse) error {
		r, err := audit.Decode(found.Record)
		if err != nil {
			return err
		}

		switch r.Detail["action"] {
		case action.IssueAdmin.Row().Name, action.RecoverOwner.Row().Name:
			t.issuers[r.Detail["id"]] = r.Actor.Subject
		}
		return nil
	})
}

// descends reports whether p was issued by the revoked profile, directly or not. known is false if a record
// is missing, for example because of retention or because it has not reached an aggregator yet.
func (t *issuerTree) descends(p *keyring.Admin) (descends, known bool) {
	for range t.profiles { // a longer chain would be a cycle
		issuer, recorded := t.issuers[p.ID]
		if !recorded {
			return false, p.CreatedAt.Before(t.revoked.CreatedAt)
		}
		name, isProfile := strings.CutPrefix(issuer, "admin/")
		if !isProfile {
			return false, true
		}

		p = t.holderOf(name, p.CreatedAt)
		if p == nil {
			break
		}
		if p == t.revoked {
			return true, true
		}
	}
	return false, false
}

// holderOf returns the profile that had the given name at the given time, or nil. Names can be reused after a
// revocation.
func (t *issuerTree) holderOf(name string, at time.Time) (holder *keyring.Admin) {
	for _, p := range t.profiles {
		if p.Name == name && !p.CreatedAt.After(at) && (holder == nil || p.CreatedAt.After(holder.CreatedAt)) {
			holder = p
		}
	}
	return holder
}

func (t *issuerTree) note(c *cli.Context) {
	var issued, unknown []*keyring.Admin
	for _, p := range t.profiles {
		switch descends, known := t.descends(p); {
		case p == t.revoked:
		case descends:
			issued = append(issued, p)
		case !known && p.Check(time.Now()) == nil:
			unknown = append(unknown, p)
		}
	}

	name := t.revoked.Name
	if len(issued)+len(unknown) == 0 {
		c.Note("No valid profile was issued by %s.", name)
	}

	if len(issued) > 0 {
		c.Note("Revoking %s does not end the profiles that it issued, directly or indirectly:", name)
		for _, p := range issued {
			c.Note("  %s, issued by %s", profileText(p), strings.TrimPrefix(t.issuers[p.ID], "admin/"))
		}
		c.Note("The issuer may have kept a copy. To revoke a profile: iapmesh revoke admin NAME")
	}

	if len(unknown) > 0 {
		c.Note("%s may have issued these profiles, whose origin was not found in the audit log:", name)
		for _, p := range unknown {
			c.Note("  %s", profileText(p))
		}
		c.Note("Old records may have expired, and new ones take a few seconds to arrive. To check again: "+
			"iapmesh revoke admin %s", t.revoked.ID)
	}
}
