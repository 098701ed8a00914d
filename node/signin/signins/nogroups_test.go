package signins_test

import (
	"crypto/rand"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// applyClaim applies a configuration whose provider has the given groups claim, and whose route has the
// given allow rule.
func (c *cluster) applyClaim(claim, rule string) {
	c.t.Helper()
	docs, err := resource.Parse("mesh.yaml", []byte(`
{kind: Settings, name: mesh, issuer: "https://auth.example.com", sign_in_host: auth.example.com}
---
{kind: IdentityProvider, name: okta, oidc: {issuer: "https://id.example.com", client_id: c,
 client_secret: {secret: s}, groups_claim: `+claim+`}}
---
{kind: Route, name: billing, hosts: [billing.example.com], identity_providers: [okta], answer: {status: 200},
 allow: [`+rule+`]}`))
	if err != nil {
		c.t.Fatal(err)
	}
	if c.view.Config, err = resource.Compile(docs, nil); err != nil {
		c.t.Fatal(err)
	}
	c.view.Revision.Index++
	c.view.ConfigRevision = c.view.Revision
}

func (c *cluster) signInWithGroups(name string, groups ...string) {
	c.t.Helper()
	c.keepIdentity(identity.Identity{Subject: "okta/" + name, Groups: groups, GroupsUnknown: groups == nil})
}

func (c *cluster) keepIdentity(who identity.Identity) {
	c.t.Helper()
	if err := c.currentLeader().Keep(c.t.Context(), c.proxy, &iapmeshv1.SignIn{SessionId: rand.Text(),
		RenewalKey: rand.Text(), Identity: signins.IdentityProto(who), Revision: state.RevisionProto(c.view.Revision),
		SignedInAt: state.Stamp(time.Now()), CheckedAt: state.Stamp(time.Now())}); err != nil {
		c.t.Fatal(err)
	}
}

func TestSignInsWithoutGroupsCauseWarning(t *testing.T) {
	t.Parallel()
	const finance = "{groups: [okta/finance]}"
	const warning = `okta had no groups in the claim "teams" (oidc.groups_claim). Either they are in no group, ` +
		"or the provider does not send groups there. Some providers need groups in oidc.scopes, although they " +
		"do not advertise that scope. Groups are needed for route billing"
	// Each character of a scenario is a step: a lower-case letter signs in a user without groups, + signs in a
	// user with groups, R corrects the claim, E elects another leader, and O opens the route to all users.
	for story, warns := range map[string]bool{
		"aaa": false, "ab": true, "ab+": false, "abR": false, "abRa": false, "abO": false,
		"abE": true, "ab+E": false, "abRE": false, "+abcd": false, "+abcde": true, "a+bcde": false,
	} {
		t.Run(story, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := newCluster(t)
				c.applyClaim("teams", finance)

				for _, step := range story {
					time.Sleep(time.Second)
					switch step {
					case '+':
						c.signInWithGroups("member", "okta/finance")
					case 'R':
						c.applyClaim("groups", finance)
					case 'O':
						c.applyClaim("teams", "{authenticated: true}")
					case 'E':
						c.elect(1)
						if err := c.currentLeader().Sweep(t.Context()); err != nil {
							t.Fatal(err)
						}
					default:
						c.signInWithGroups(string(step))
					}
				}

				got := c.currentLeader().Warnings()
				if warns != (len(got) == 1) || warns && !strings.Contains(got[0].Text, warning) {
					t.Errorf("warnings = %v, want the warning about missing groups: %v", got, warns)
				}
			})
		})
	}
}

func TestMissingGroupsWarningNamesCauseAfterLeaderElection(t *testing.T) {
	t.Parallel()
	for cause, want := range map[string]string{
		identity.GroupsNeedScope: "add groups to oidc.scopes", identity.GroupsTooMany: "too many groups",
	} {
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t)
			c.applyClaim("groups", "{groups: [okta/finance]}")
			for _, subject := range []string{"okta/a", "okta/b"} {
				if got := c.currentLeader().Warnings(); len(got) > 0 {
					t.Errorf("warnings before %s signs in = %v, want none", subject, got)
				}
				c.keepIdentity(identity.Identity{Subject: subject, GroupsUnknown: true, GroupsCause: cause})
			}

			c.elect(1)
			if err := c.currentLeader().Sweep(t.Context()); err != nil {
				t.Fatal(err)
			}
			if got := c.currentLeader().Warnings(); len(got) != 1 || !strings.Contains(got[0].Text, want) {
				t.Errorf("warnings = %v, want one with %q", got, want)
			}
		})
	}
}
