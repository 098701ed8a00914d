package admincmd

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/derive"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// denialResult is the outcome of sending a signed denial, as printed by -o json.
type denialResult struct {
	Kind      keyring.DenialKind `json:"kind"`
	Value     string             `json:"value"`
	RefusedAt []string           `json:"refused_at,omitempty"` // control nodes that enforce the denial
	// PassedOn lists the other nodes to which the denial was forwarded by gossip.
	PassedOn []string `json:"passed_on,omitempty"`
	GivenTo  []string `json:"given_to,omitempty"` // addresses of unverified nodes that responded

	denialReach

	Addresses []keyring.BlockedAddress `json:"addresses,omitempty"` // a blocked user's addresses
	Keys      []string                 `json:"keys,omitempty"`      // all provisioning keys, starting with Value
}

func denialOf(req *iapmeshv1.RevokeRequest) keyring.SignedDenial {
	kind := map[iapmeshv1.RevokeTarget]keyring.DenialKind{
		iapmeshv1.RevokeTarget_REVOKE_TARGET_SESSION:     keyring.DenySession,
		iapmeshv1.RevokeTarget_REVOKE_TARGET_USER:        keyring.DenySubject,
		iapmeshv1.RevokeTarget_REVOKE_TARGET_DEVICE:      keyring.DenyDevice,
		iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE:        keyring.DenyNode,
		iapmeshv1.RevokeTarget_REVOKE_TARGET_SIGNING_KEY: keyring.DenySigningKey,
	}[req.Target]
	return keyring.SignedDenial{AccountOnly: req.AccountOnly, Denial: keyring.Denial{Kind: kind, Value: req.Value,
		Block: req.Block, Reason: req.Reason, Addresses: state.BlockedAddressesOf(req.Value, req.Addresses)}}
}

// denyLeaderless signs a denial and sends it to the reachable control nodes, or to whichever nodes listen at
// addresses. It is used when no leader is reachable; cause is the error from trying the leader, or nil. Even
// on success it returns cli.ErrNotCommitted, so that scripts do not treat the revocation as complete.
func denyLeaderless(ctx context.Context, c *cli.Context, d keyring.Denial, addresses []string, cause error) error {
	return denySigned(ctx, c, keyring.SignedDenial{Denial: d}, addresses, cause)
}

// denySigned is like denyLeaderless, but takes a SignedDenial, which can carry additional fields for the
// leader.
func denySigned(ctx context.Context, c *cli.Context, d keyring.SignedDenial, addresses []string, cause error) error {
	client, err := c.Connect()
	if err != nil {
		return err
	}
	p := c.Profile
	if err := p.RequireStored("revoking without a leader"); err != nil {
		return cli.Hint(errors.Join(cause, err), "The revocation was not confirmed.")
	}

	explicitAddrs := len(addresses) > 0
	ids, err := idsOf(ctx, c, d.Denial, explicitAddrs)
	if err != nil {
		return errors.Join(cause, err)
	}

	denials := make([][]byte, len(ids))
	for i, id := range ids {
		d.Value = id
		denials[i], err = signDenial(p, d, client.Epoch())
		// If the email addresses do not fit in the denial, block the account without them.
		if err != nil && d.Addresses != "" {
			c.Note("warning: the email address does not fit in a signed revocation and was omitted")
			d.Addresses = ""
			denials[i], err = signDenial(p, d, client.Epoch())
		}
		if err != nil {
			return err
		}
	}

	if !explicitAddrs {
		addresses = p.ControlNodes
	}
	sender := denialSender{client: client, denials: denials, anywhere: explicitAddrs}
	targets := make([]denialTarget, len(addresses))
	for i, address := range addresses {
		targets[i].address = address
	}
	answers, errs := sender.send(ctx, targets)

	out := denialResult{Kind: d.Kind, Value: ids[0], Addresses: d.Addresses.List()}
	if d.Kind == keyring.DenyKey {
		out.Keys = ids
	}
	var failed []error
	for i, answer := range answers {
		switch {
		case errs[i] != nil:
			failed = append(failed, fmt.Errorf("%s: %w", addresses[i], errs[i]))
		case explicitAddrs: // the node's name cannot be verified
			out.GivenTo = append(out.GivenTo, addresses[i])
		default:
			out.RefusedAt = append(out.RefusedAt, answer.NodeName+" ("+answer.Region+")")
		}
		for _, name := range answer.GetPassedOn() {
			out.PassedOn = append(out.PassedOn, name+" ("+answer.Region+")")
		}
	}

	if len(out.RefusedAt) == 0 && len(out.Keys) > 1 {
		return cli.Hint(errors.Join(append([]error{cause}, failed...)...),
			"Some or all of these keys were not revoked: %s. Rerun the command.", strings.Join(out.Keys, ", "))
	}
	if len(out.RefusedAt)+len(out.GivenTo) == 0 {
		remedy := "Rerun the command from a machine that can reach a control node."
		if hasAddressFlag(d.Kind) {
			remedy = "If no control node is reachable, rerun the command with --address HOST:PORT, pointing to the " +
				"mesh port of any running node. That node forwards the revocation to the other regions."
		}
		result := "Nothing was revoked."
		if profile.OutcomeUnknown(cause) {
			result = "The revocation was not confirmed."
		}
		return cli.Hint(errors.Join(append([]error{cause}, failed...)...), "%s %s", result, remedy)
	}

	out.denialReach = sender.reachRemaining(ctx, answers, addresses)
	out.Remedy = remedyFor(&out)

	slices.Sort(out.RefusedAt)
	out.RefusedAt = slices.Compact(out.RefusedAt) // a profile can have two addresses of one node
	slices.Sort(out.PassedOn)
	out.PassedOn = slices.DeleteFunc(slices.Compact(out.PassedOn),
		func(name string) bool { return slices.Contains(out.RefusedAt, name) })
	if err := c.Print(out, func(t *cli.Table) {
		deniedLines(t, &out, cause)
		if d.Block && d.Kind == keyring.DenySubject {
			signedAddressLines(t, &d)
		}
	}); err != nil {
		return err
	}

	switch {
	case d.Kind == keyring.DenySubject && d.Block:
		noteStoredProfiles(ctx, c)
	case d.Kind == keyring.DenyAdmin:
		noteIssuedProfiles(ctx, c, out.Value)
	}
	return cli.ErrNotCommitted
}

func deniedLines(t *cli.Table, d *denialResult, cause error) {
	what := string(d.Kind) + " " + d.Value
	if cause != nil {
		t.Styled(cli.Yellow, "The mesh cannot commit this now: %s", cause)
	}

	if len(d.GivenTo) > 0 {
		t.Line("%s: the signed revocation was sent to %s", what, strings.Join(d.GivenTo, ", "))
		t.Line("The CLI cannot verify the node's identity or whether it accepted the revocation.")
		if len(d.PassedOn) > 0 { // the node did not accept the caller as an operator
			t.Styled(cli.Yellow, "sent by gossip, but not confirmed: %s", phrase.Some(d.PassedOn, regionsInLine))
		}
	} else {
		t.Line("%s is refused now at %s", what, strings.Join(d.RefusedAt, ", "))
		for _, id := range d.Keys[min(1, len(d.Keys)):] {
			t.Line("key %s is refused there, too", id)
		}
		if len(d.PassedOn) > 0 {
			t.Line("also sent by gossip to %s", phrase.Some(d.PassedOn, regionsInLine))
		}
	}

	reachLines(t, d)

	check := "iapmesh get revocations"
	if d.Kind == keyring.DenyKey {
		check = "iapmesh get keys"
	}
	t.Styled(cli.Yellow, "Unless the revocation is already committed, that happens as soon as a node "+
		"that has it reaches a leader. To check: %s", check)
	if d.Kind == keyring.DenyKey {
		t.Line("Rerun the command once a leader is available: the key may have been rotated in the meantime.")
	}
	if d.Kind == keyring.DenyNode {
		t.Line("Servers behind ssh:// routes may then need a new CA file; iapmesh status lists the " +
			"affected routes.")
	}
}

func signDenial(p *profile.Profile, d keyring.SignedDenial, epoch uint64) ([]byte, error) {
	key, err := p.PrivateKey()
	if err != nil {
		return nil, err
	}
	if d.At.IsZero() {
		d.At = time.Now()
	}
	d.By = keyring.AdminID(key.Public().(ed25519.PublicKey))
	d.Mesh, d.Epoch, d.Nonce = p.Mesh, epoch, derive.Random(16)
	return state.SignDenial(d, key)
}

// idsOf returns the IDs that a denial targets. Unlike idToDeny, it handles provisioning keys, where one name
// can cover several keys.
func idsOf(ctx context.Context, c *cli.Context, d keyring.Denial, explicitAddrs bool) ([]string, error) {
	if d.Kind == keyring.DenyKey {
		return keysToDeny(ctx, c, d.Value)
	}

	id, err := idToDeny(ctx, c, d, explicitAddrs)
	return []string{id}, err
}

// idToDeny resolves the name of a node or an administrator to its ID, using any control node. A denial must
// be signed for an ID, because names can be reused.
func idToDeny(ctx context.Context, c *cli.Context, d keyring.Denial, explicitAddrs bool) (string, error) {
	prefix, isID := map[keyring.DenialKind]string{keyring.DenyNode: "n-", keyring.DenyAdmin: "u-"}[d.Kind]
	switch {
	case !isID, strings.HasPrefix(d.Value, prefix):
		return d.Value, nil
	case explicitAddrs:
		return "", cli.Usagef(
			"%q: with --address, specify the %s's ID (%s…), not its name",
			d.Value, d.Kind, prefix)
	}

	t, err := findType(map[keyring.DenialKind]string{keyring.DenyNode: "members", keyring.DenyAdmin: "admins"}[d.Kind])
	if err != nil {
		return "", err
	}
	l, err := listObjects(ctx, c, t, listFilter{names: []string{d.Value}, all: true})
	if err != nil {
		return "", cli.Hint(err, "Specify its ID (%s…).", prefix)
	}
	return l.items[0].names[1], nil // revoked administrators are listed last
}
