package robustness_test

import (
	"context"
	"fmt"
	"strings"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
)

// blockAtSecondProvider blocks a user's account, and checks that the same person cannot return through
// another identity provider. The argument says whether that provider is added "before" or "after" the block.
//
// Each step adds a provider with a new name, because a block spares the accounts that have signed in already.
func (c *cluster) blockAtSecondProvider(args []string) error {
	c.must(c.settle(nil))
	browsers, err := c.newSessions(2)
	if err != nil {
		return err
	}
	victim, bystander := browsers[0], browsers[1]
	scenario.AwaitEmptyOutbox(c.mesh, c.regional[0].Region) // the leader learns the address from the sign-in

	name := fmt.Sprint("second-", c.model.now)
	if args[0] == "before" {
		c.addProvider(name)
	}
	r := c.beginRevocation("block", victim)
	if args[0] == "after" {
		c.addProvider(name)
	}

	blocked := c.accountAt("/"+name, victim.user)
	c.awaitRefusal(blocked, c.servingProxies(), "at a second provider")
	c.finishRevocation(r)

	for _, m := range c.servingProxies() {
		c.eventually("liveness", func() error { return c.accountAt("/"+name, bystander.user).try(c.t.Context(), m) })
		if blocked.try(c.t.Context(), m) == nil {
			c.t.Fatalf("safety: blocked %s is accepted at %s", blocked, m.nodeName())
		}
	}

	// With two providers, the other steps would get a page to choose from.
	resp := mustCall(c, iapmeshv1.ConfigServiceClient.Apply,
		&iapmeshv1.ApplyRequest{Delete: []string{"Route/" + name, "IdentityProvider/" + name}})
	c.awaitRollout(resp.Rollout)
	return nil
}

// addProvider adds an identity provider that has the same people as the first one, and a route for it whose
// path is the provider's name.
func (c *cluster) addProvider(name string) {
	provider := fmt.Sprintf("{kind: IdentityProvider, name: %s, oidc: {issuer: %q, client_id: iapmesh, "+
		"client_secret: {secret: dev-client}, ca: %q}}", name, c.mesh.ProviderIssuer(), c.mesh.CertPEM())
	route := strings.Replace(c.route("/"+name, "{authenticated: true}"), "[dev]", "["+name+"]", 1)

	c.awaitRollout(c.mesh.ApplyWithoutWaiting(provider + "\n---\n" + route))
}

// accountAt returns a user's ability to sign in at a route, as a credential that is not part of the model.
func (c *cluster) accountAt(path, user string) *credential {
	try := func(ctx context.Context, m *machine) error {
		_, err := c.authenticate(ctx, c.newBrowser(false), m.URL(nodetest.EchoHost, path), user)
		return err
	}
	return &credential{kind: account, name: "of " + user + " for " + path, try: try}
}
