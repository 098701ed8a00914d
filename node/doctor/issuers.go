package doctor

import (
	"context"
	"fmt"
	"slices"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/jointoken"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// tryIssuers fetches the public keys of the token issuers that provisioning keys require. Every control node
// runs this check, because any of them can become the leader.
func (n *Node) tryIssuers(ctx context.Context, v *state.View, out *results) {
	if self := v.Keyring.Nodes[n.Hosts.NodeID]; self == nil || !self.HasRole(keyring.RoleControl) {
		return
	}
	endedStates := []keyring.KeyState{keyring.KeyRevoked, keyring.KeyRetired, keyring.KeyExpired,
		keyring.KeyExhausted}
	idsByIssuer, running := map[[3]string][]string{}, make(slots, maxProviders)
	for id, k := range v.Keyring.Keys {
		if k.Token == nil || slices.Contains(endedStates, k.State) {
			continue
		}
		issuerKey := [3]string{k.Name, k.Token.Issuer, k.Token.CA}
		idsByIssuer[issuerKey] = append(idsByIssuer[issuerKey], id)
	}

	for _, ids := range idsByIssuer {
		k := v.Keyring.Keys[ids[0]]
		out.Go(func() {
			object := health.About(diag.CheckKeyIssuer, "issuer "+k.Token.Issuer+" of key "+k.Name,
				diag.Key.Refs(ids...)...)
			if !running.take(ctx) {
				out.add(outOfTime(health.AreaKeys, object))
				return
			}
			defer running.free()
			out.add(tryIssuer(ctx, k.Token, object))
		})
	}
}

func tryIssuer(run context.Context, rule *keyring.TokenRule, object health.Topic) *iapmeshv1.Check {
	const area = health.AreaKeys
	if rule.Keys != "" {
		return area.OK(object, "the key includes a copy of the issuer's public keys. Joins do not depend on the "+
			"issuer, but fail once the issuer rotates its keys")
	}
	ctx, cancel := context.WithTimeout(run, answerWait)
	defer cancel()
	switch err := jointoken.Try(ctx, rule); {
	case err == nil:
		return area.OK(object, "its public keys can be fetched")
	case run.Err() != nil:
		return outOfTime(area, object)
	default:
		return area.Finding(object, fmt.Sprintf("its public keys cannot be fetched, so joins may "+
			"be delayed: %v", err),
			"make sure that all control nodes can reach it without credentials, or issue a key with --jwks-file")
	}
}
