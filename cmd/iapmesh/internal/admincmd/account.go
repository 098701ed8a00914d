package admincmd

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/spelling"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// otherNodesTimeout is how long to wait for the other control nodes after the first one responds.
const otherNodesTimeout = 500 * time.Millisecond

// lookUpUser queries all control nodes concurrently for users who signed in within the last 30 days with the
// given email address or account. It does not need a leader. It returns a response or an error for each node.
func lookUpUser(
	ctx context.Context, c *cli.Context, user string,
) (answers []*iapmeshv1.ListAccessResponse, errs []error, _ error) {
	client, err := c.Connect()
	if err != nil {
		return nil, nil, err
	}

	ctx, cancel := context.WithTimeout(ctx, min(c.Timeout, denyTimeout))
	defer cancel()

	answers = make([]*iapmeshv1.ListAccessResponse, len(c.Profile.ControlNodes))
	errs = make([]error, len(answers))
	var group sync.WaitGroup
	for i, address := range c.Profile.ControlNodes {
		group.Go(func() {
			errs[i] = client.CallNode(ctx, "", address,
				func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) (err error) {
					answers[i], err = iapmeshv1.NewAccessServiceClient(conn).ListAccess(ctx,
						&iapmeshv1.ListAccessRequest{User: user, OnlyUsers: true}, o...)
					return err
				})
			// An account needs no lookup, so its revocation must not wait for an unreachable node.
			if errs[i] == nil || strings.Contains(user, "/") && !fault.Is(errs[i], fault.Unavailable) {
				time.AfterFunc(otherNodesTimeout, cancel)
			}
		})
	}

	group.Wait()
	return answers, errs, nil
}

// knownAccounts returns the accounts that signed in with an email address within the last 30 days, and the
// time of each account's last sign-in. Control nodes that do not respond are ignored.
func knownAccounts(ctx context.Context, c *cli.Context, email string) (map[string]time.Time, error) {
	answers, _, err := lookUpUser(ctx, c, email)
	if err != nil {
		return nil, err
	}
	accounts := map[string]time.Time{}
	for _, answer := range answers {
		for _, u := range answer.GetUsers() {
			if at := u.SignedInAt.AsTime(); at.After(accounts[u.Subject]) {
				accounts[u.Subject] = at
			}
		}
	}
	return accounts, nil
}

// checkAccount rejects a misspelled account, because revoking it would have no effect. If the account is
// merely unknown, it only warns, because a block may precede the first sign-in. If ask is true, it queries
// the control nodes and accepts any account that they know, however unusual.
func checkAccount(ctx context.Context, c *cli.Context, account string, ask bool) error {
	var errs []error
	if ask && !strings.HasPrefix(account, identity.ServiceProvider+"/") {
		var err error
		if _, errs, err = lookUpUser(ctx, c, account); err != nil {
			return err
		}
		if slices.Contains(errs, nil) {
			return nil
		}
	}

	first := func(kind fault.Kind) error {
		if i := slices.IndexFunc(errs, func(err error) bool { return fault.Is(err, kind) }); i >= 0 {
			return errs[i]
		}
		return nil
	}
	if err := cmp.Or(spelling.OfUser(account).Check(), first(fault.Invalid)); err != nil {
		return cli.Hint(err, "Nothing was changed. If the account is spelled correctly, add --force.")
	}
	if err := first(fault.NotFound); err != nil {
		c.Note("warning: if the account is misspelled, this has no effect: %v", err)
	}
	return nil
}

// warnOfUnknownService warns if a blocked service does not exist. The mesh accepts such a block, because the
// service may be created later.
func warnOfUnknownService(ctx context.Context, c *cli.Context, name string) {
	_, err := cli.Unary(ctx, c, iapmeshv1.ConfigServiceClient.GetResources,
		&iapmeshv1.GetResourcesRequest{Kind: "Service", Name: name})
	if fault.Is(err, fault.NotFound) {
		c.Note("warning: service %.80q does not exist: if the name is misspelled, this has no effect", name)
	}
}
