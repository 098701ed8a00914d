package userids

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// LostBlocks returns a finding for each rename that would shed a block. Only a block with an email address
// is independent of names. The others contain the name of an IdentityProvider, a Service or a
// DeviceAuthority.
//
// A resource counts as renamed if it is gone from next, and another resource there admits the same callers.
// The deletion and the creation may be separate changes, as with Terraform, and the later one gets the
// finding. A provider also counts as renamed if a route moves to its successor, because apply deletes nothing
// by default.
func (c *Checker) LostBlocks(
	ctx context.Context, v *state.View, next *resource.Configuration,
) (out finding.List, _ error) {
	blocks := blocksByOwner(v.Keyring)
	for _, old := range slices.SortedFunc(maps.Keys(blocks), resource.Ref.Compare) {
		successors, err := c.successors(ctx, v, next, old)
		if err != nil {
			return nil, fmt.Errorf("check the blocks of %s: %w", old, err)
		}

		for _, successor := range successors {
			var lost []string
			for _, r := range blocks[old] {
				if same := v.Keyring.Revocations[r.Kind][renamed(r, successor)]; same == nil || !same.Block {
					lost = append(lost, r.Value)
				}
			}
			if len(lost) > 0 {
				out = append(out, lostBlocksFinding(old, successor, lost))
			}
		}
	}
	return out, nil
}

func lostBlocksFinding(old, successor resource.Ref, lost []string) *iapmeshv1.Finding {
	command := "user " + successor.Name + "/SUBJECT --block --force"
	switch old.Kind {
	case "Service":
		command = "user " + identity.ServiceProvider + "/" + successor.Name + " --block"
	case "DeviceAuthority":
		command = "device " + successor.Name + "/ID --block"
	}

	slices.Sort(lost)
	text := fmt.Sprintf("%s: it replaces %s, whose blocks would not apply under the new name: %s. First "+
		"unblock each, or block it under the new name: iapmesh revoke %s", successor, old, some(lost), command)
	return finding.New(diag.FindingBlockLost, text, diag.Resource(old.Kind).Refs(successor.Name, old.Name)...)
}

// blocksByOwner returns the blocks that depend on the name of a resource, by resource.
func blocksByOwner(s *keyring.Snapshot) map[resource.Ref][]*keyring.Revocation {
	blocks := map[resource.Ref][]*keyring.Revocation{}
	for _, kind := range []keyring.RevocationKind{keyring.RevokeSubject, keyring.RevokeDevice} {
		for _, r := range s.Revocations[kind] {
			if r.Block && r.Addresses == "" {
				blocks[ownerOf(r)] = append(blocks[ownerOf(r)], r)
			}
		}
	}
	return blocks
}

// ownerOf returns the resource whose name is part of a revocation of a user, service or device.
func ownerOf(r *keyring.Revocation) resource.Ref {
	first, rest, _ := strings.Cut(r.Value, "/")
	switch {
	case r.Kind == keyring.RevokeDevice:
		return resource.Ref{Kind: "DeviceAuthority", Name: first}
	case first == identity.ServiceProvider:
		return resource.Ref{Kind: "Service", Name: rest}
	}
	return resource.Ref{Kind: "IdentityProvider", Name: first}
}

// renamed returns the value that a revocation would have if it belonged to the given resource.
func renamed(r *keyring.Revocation, owner resource.Ref) string {
	if owner.Kind == "Service" {
		return identity.ServiceProvider + "/" + owner.Name
	}
	_, id, _ := strings.Cut(r.Value, "/")
	return owner.Name + "/" + id
}

// successors returns the resources in next that replace old through this change.
func (c *Checker) successors(
	ctx context.Context, v *state.View, next *resource.Configuration, old resource.Ref,
) (found []resource.Ref, err error) {
	spec := v.Config.Document(old).Spec
	deletedNow := spec != nil
	isNew := func(ref resource.Ref) bool { return v.Config.Document(ref).Spec == nil }

	candidates := slices.DeleteFunc(refsOfKind(next, old.Kind), func(ref resource.Ref) bool {
		if next.Document(old).Spec != nil {
			return old.Kind != "IdentityProvider" || !routeMoves(v.Config, next, old.Name, ref.Name)
		}
		return !deletedNow && !isNew(ref)
	})
	if !deletedNow && len(candidates) > 0 {
		if spec, err = c.lastSpec(ctx, old); err != nil {
			return nil, err
		}
	}

	return slices.DeleteFunc(candidates, func(ref resource.Ref) bool {
		return !sameCallers(v, spec, next.Document(ref).Spec, deletedNow && isNew(ref))
	}), nil
}

// routeMoves reports whether a route exchanges one identity provider for another.
func routeMoves(before, after *resource.Configuration, from, to string) bool {
	hasOnly := func(r *resource.Route, provider, other string) bool {
		return r != nil && slices.Contains(r.IdentityProviders, provider) &&
			!slices.Contains(r.IdentityProviders, other)
	}
	return slices.ContainsFunc(after.Routes, func(r *resource.Route) bool {
		return hasOnly(r, to, from) && hasOnly(before.Route(r.Name), from, to)
	})
}

func refsOfKind(config *resource.Configuration, kind string) (refs []resource.Ref) {
	names := maps.Keys(config.Providers)
	switch kind {
	case "Service":
		names = maps.Keys(config.Services)
	case "DeviceAuthority":
		names = maps.Keys(config.DeviceAuthorities)
	}

	for _, name := range slices.Sorted(names) {
		refs = append(refs, resource.Ref{Kind: kind, Name: name})
	}
	return refs
}

// lastSpec returns the last version of a deleted resource, or nil if the history has none.
func (c *Checker) lastSpec(ctx context.Context, ref resource.Ref) (resource.Spec, error) {
	entries, _, err := c.store.List(ctx, state.PrefixPastManifest)
	if err != nil {
		return nil, err
	}

	for _, e := range slices.Backward(entries) {
		past := new(iapmeshv1.PastManifest)
		if err := proto.Unmarshal(e.Value, past); err != nil {
			return nil, fault.New(fault.Internal, "decode %s: %w", e.Key, err)
		}
		for _, d := range past.Differences {
			if d.Kind == ref.Kind && d.Name == ref.Name {
				return readSpec(ctx, c.store, ref, d.Hash)
			}
		}
	}
	return nil, nil
}

// sameCallers reports whether next admits the callers of old, which may be nil. oneChange is set if a single
// change deletes old and creates next, which makes a weaker resemblance sufficient.
func sameCallers(v *state.View, old, next resource.Spec, oneChange bool) bool {
	switch old := old.(type) {
	case *resource.IdentityProvider:
		p, ok := next.(*resource.IdentityProvider)
		return ok && sameServer(settingsOf(v, old, ""), settingsOf(v, p, ""))
	case *resource.DeviceAuthority:
		a, ok := next.(*resource.DeviceAuthority)
		return ok && sharesCA(old, a)
	case *resource.Service:
		s, ok := next.(*resource.Service)
		return ok && sameService(old, s, oneChange)
	}
	return false
}

func sameServer(a, b settings) bool {
	fields := []string{"preset", "oidc.issuer", "saml.metadata_url", "saml.metadata", "saml.entity_id"}
	return !slices.ContainsFunc(fields, func(field string) bool { return a[field] != b[field] })
}

func sharesCA(a, b *resource.DeviceAuthority) bool {
	// Both authorities have been validated, so their certificates parse.
	ours, _ := a.CAs()
	theirs, _ := b.CAs()

	return slices.ContainsFunc(ours, func(ca resource.DeviceCA) bool {
		return slices.ContainsFunc(theirs,
			func(other resource.DeviceCA) bool { return other.Fingerprint == ca.Fingerprint })
	})
}

func sameService(old, next *resource.Service, oneChange bool) bool {
	if len(old.Tokens) == 0 && len(next.Tokens) == 0 {
		return oneChange && slices.Equal(old.Groups, next.Groups)
	}

	for _, a := range old.Tokens {
		for _, b := range next.Tokens {
			sameClaims := maps.EqualFunc(a.Claims, b.Claims, slices.Equal)
			if a.Issuer == b.Issuer && a.SPIFFE == b.SPIFFE && (sameClaims || oneChange && agree(a.Claims, b.Claims)) {
				return true
			}
		}
	}
	return false
}

// agree reports whether two token rules have a claim in common, and share a value for each such claim.
func agree(a, b map[string][]string) (common bool) {
	for claim, values := range a {
		others, ok := b[claim]
		if ok && !slices.ContainsFunc(values, func(value string) bool { return slices.Contains(others, value) }) {
			return false
		}
		common = common || ok
	}
	return common
}
