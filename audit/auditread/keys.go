package auditread

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/names"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// resolveKeys replaces a key name with the IDs of all keys that ever had the name, because records contain
// only IDs. A successor inherits its key's name, and the name of a revoked key can be reused.
func (s *planning) resolveKeys(ctx context.Context) error {
	req := s.Request
	textMayBeName := names.Valid("key", req.Text) == nil
	if req.ProvisioningKey == "" && !textMayBeName {
		return nil
	}
	keyring, err := s.Keys(ctx)
	if err != nil {
		return err
	}

	if textMayBeName {
		req.TextKeys = idsNamed(keyring, req.Text)
		if len(req.TextKeys) > 0 || !looksLikeID(req.Text) && req.Kind != string(auditfacts.KindEvent) {
			req.TextKeys, _ = s.addLostKeys(ctx, req.Text, req.TextKeys)
		}
	}

	ref := req.ProvisioningKey
	isID := slices.ContainsFunc(keyring, func(k *iapmeshv1.ProvisioningKey) bool { return k.Id == ref })
	if ref == "" || isID {
		return nil
	}
	ids, complete := s.addLostKeys(ctx, ref, idsNamed(keyring, ref))
	if len(ids) == 0 {
		return s.requireRecords(ctx, ref, complete)
	}

	req.ProvisioningKey, req.ProvisioningKeys = ids[0], ids[1:]
	return nil
}

// idsNamed returns the IDs of the keys with a name, newest first.
func idsNamed(keyring []*iapmeshv1.ProvisioningKey, name string) (ids []string) {
	named := slices.DeleteFunc(slices.Clone(keyring),
		func(k *iapmeshv1.ProvisioningKey) bool { return k.Name != name })
	slices.SortFunc(named, func(a, b *iapmeshv1.ProvisioningKey) int {
		return cmp.Or(b.CreatedAt.AsTime().Compare(a.CreatedAt.AsTime()), cmp.Compare(a.Id, b.Id))
	})

	for _, k := range named {
		ids = append(ids, k.Id)
	}
	return ids
}

// looksLikeID reports whether a text is probably a request ID.
func looksLikeID(text string) bool {
	return len(text) >= audit.ShortID && strings.Trim(text, "0123456789abcdef") == ""
}

// addLostKeys appends the IDs of keys with the given name that appear only in the audit log. Such keys exist
// after a restore, which loses the keys that were issued or rotated after the snapshot was taken.
func (s *planning) addLostKeys(ctx context.Context, name string, ids []string) (_ []string, complete bool) {
	known := map[string]bool{}
	for _, id := range ids {
		known[id] = true
	}
	add := func(id string) {
		if id != "" && !known[id] {
			known[id], ids = true, append(ids, id)
		}
	}

	issues, complete := s.lookUp(ctx,
		&iapmeshv1.QueryRequest{Kind: string(audit.KindAdmin), ProvisioningKey: name}, s.Aggregators)
	for _, r := range issues {
		if auditfacts.Of(&r).IssuedName == name {
			add(r.Detail["key"])
		}
	}

	// Each round finds the successors of the keys that the previous round added.
	for asked := 0; asked < len(ids); {
		req := &iapmeshv1.QueryRequest{Kind: string(audit.KindRotation), ProvisioningKeys: ids[asked:]}
		asked = len(ids)

		rotations, answered := s.lookUp(ctx, req, s.Aggregators)
		complete = complete && answered
		for _, r := range rotations {
			if known[r.Detail["key"]] {
				add(r.Detail["successor"])
			}
		}
	}

	if !complete && (len(ids) > 0 || name == s.Request.ProvisioningKey) {
		s.addGap("an aggregator did not respond, so the search may omit keys named %.64q that are no longer "+
			"in the keyring", name)
	}
	return ids, complete
}

// requireRecords returns a NotFound error if the audit log has no record of a key with this ID. It returns
// nil if the log could not be searched completely.
func (s *planning) requireRecords(ctx context.Context, id string, complete bool) error {
	found, answered := s.lookUp(ctx, &iapmeshv1.QueryRequest{ProvisioningKey: id, Limit: 1}, s.Aggregators)
	if len(found) > 0 || !complete || !answered {
		return nil
	}
	return fault.About(fault.New(fault.NotFound, "there is no key with the id or name %.80q", id),
		diag.Key.Ref(id))
}
