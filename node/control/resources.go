package control

import (
	"context"
	"crypto/sha256"
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// documents reads the resources that a manifest lists. Blobs are immutable, so the guard on the manifest is
// sufficient. Resources for which raw returns true may be left without a Spec, so that a resource that this
// version cannot decode can still be listed, replaced and deleted.
func (c *Controller) documents(
	ctx context.Context, m *iapmeshv1.Manifest, raw func(resource.Ref) bool,
) (map[resource.Ref]resource.Document, error) {
	docs := make(map[resource.Ref]resource.Document, len(m.Entries))
	decoded := new(resource.Configuration)
	if v := c.Source.Load(); v != nil {
		decoded = v.Config
	}

	for _, e := range m.Entries {
		if len(e.Hash) != 32 {
			return nil, fault.New(fault.Internal, "manifest: %s/%s: hash of %d bytes", e.Kind, e.Name, len(e.Hash))
		}
		ref := resource.Ref{Kind: e.Kind, Name: e.Name}
		if d := decoded.Document(ref); d.Spec != nil && d.Hash == [32]byte(e.Hash) {
			d.ConventionalEndpoints = e.ConventionalEndpoints
			docs[ref] = d
			continue
		}

		entry, err := c.Store.Get(ctx, state.BlobPath([32]byte(e.Hash)))
		if err != nil {
			return nil, err
		}
		var p iapmeshv1.Resource
		if err := proto.Unmarshal(entry.Value, &p); err != nil {
			return nil, fault.New(fault.Internal, "decode %s: %w", entry.Key, err)
		}

		d := resource.Document{JSON: p.Spec, Hash: [32]byte(e.Hash), Source: p.Source}
		if !raw(ref) {
			if d, err = resource.FromJSON(ref, p.Spec, p.Source); err != nil {
				return nil, fmt.Errorf("this leader cannot read a stored resource; upgrade it, or replace or "+
					"delete the resource: %w", err)
			}
		}
		d.ConventionalEndpoints = e.ConventionalEndpoints
		docs[ref] = d
	}
	return docs, nil
}

// Resources returns the current resources, optionally filtered by name and by a comma-separated list of
// kinds. The caller must not modify the response's manifest.
func (c *Controller) Resources(
	ctx context.Context, kind, name string,
) (*iapmeshv1.GetResourcesResponse, error) {
	v, err := c.View()
	if err != nil {
		return nil, err
	}
	t := txn.NewTx(ctx, c.Store, v, c.Now())

	// The view is usually current, and then spares decoding and hashing a manifest of thousands of entries.
	stored, err := t.Get(state.PathManifest)
	if err != nil {
		return nil, err
	}
	if stored != nil && stored.Revision == v.ConfigRevision && v.Problem == nil {
		return c.resourcesOf(ctx, v.Manifest, v.Config.Digest, resource.Ref{Kind: kind, Name: name})
	}

	m, err := t.Manifest()
	if err != nil {
		return nil, err
	}
	hashes := make(map[resource.Ref][32]byte, len(m.Entries))
	for _, e := range m.Entries {
		var hash [32]byte
		copy(hash[:], e.Hash)
		hashes[resource.Ref{Kind: e.Kind, Name: e.Name}] = hash
	}
	return c.resourcesOf(ctx, m, resource.Digest(hashes), resource.Ref{Kind: kind, Name: name})
}

// PastResources is like Resources, but returns the past configuration whose manifest digest appears in an
// audit record.
func (c *Controller) PastResources(
	ctx context.Context, req *iapmeshv1.GetResourcesRequest,
) (*iapmeshv1.GetResourcesResponse, error) {
	if len(req.ManifestDigest) != sha256.Size {
		return nil, fault.New(fault.Invalid, "manifest_digest: %d bytes, expected %d", len(req.ManifestDigest),
			sha256.Size)
	}
	m, replaced, err := txn.FindManifest(ctx, c.Store, [32]byte(req.ManifestDigest), state.Time(req.At))
	if err != nil {
		return nil, err
	}
	filter := resource.Ref{Kind: req.Kind, Name: req.Name}
	out, err := c.resourcesOf(ctx, m, [32]byte(req.ManifestDigest), filter)
	if err != nil {
		return nil, err
	}
	out.ReplacedAt = state.Stamp(replaced)
	return out, nil
}

// resourcesOf returns the resources of a manifest that match a filter, whose fields are as in Resources.
func (c *Controller) resourcesOf(
	ctx context.Context, m *iapmeshv1.Manifest, digest [32]byte, filter resource.Ref,
) (*iapmeshv1.GetResourcesResponse, error) {
	const maxKinds = 100
	kinds, selected := strings.SplitN(filter.Kind, ",", maxKinds), new(iapmeshv1.Manifest)
	for _, e := range m.Entries {
		if (filter.Name == "" || filter.Name == e.Name) && (filter.Kind == "" || slices.Contains(kinds, e.Kind)) {
			selected.Entries = append(selected.Entries, e)
		}
	}
	if len(selected.Entries) == 0 && filter.Name != "" {
		return nil, fault.About(fault.New(fault.NotFound, "no %s/%s", filter.Kind, filter.Name),
			diag.Resource(filter.Kind).Ref(filter.Name))
	}

	docs, err := c.documents(ctx, selected, func(resource.Ref) bool { return true })
	if err != nil {
		return nil, err
	}

	out := &iapmeshv1.GetResourcesResponse{Hashes: map[string][]byte{}, Manifest: m, ManifestDigest: digest[:]}
	for _, ref := range slices.SortedFunc(maps.Keys(docs), resource.Ref.Compare) {
		d := docs[ref]
		out.Resources = append(out.Resources, &iapmeshv1.Resource{Kind: ref.Kind, Name: ref.Name,
			Spec: c.redactSpec(ctx, d.JSON), Source: d.Source})
		out.Hashes[ref.String()] = d.Hash[:]
	}
	return out, nil
}

// redactSpec returns spec without the parts that the caller may not see. Apply rejects private keys, but
// older releases stored them, and old configurations are kept. Only owners can see such keys, as they could
// from a snapshot, and only if an audit record is written.
func (c *Controller) redactSpec(ctx context.Context, spec []byte) []byte {
	spec = headerVisibility(ctx).Hide(spec)
	if !resource.HasPrivateKey(spec) {
		return spec
	}
	if !belowOwner(ctx) {
		if _, err := c.ActConcurrently(ctx, "show a private key", func(t *txn.Tx) error {
			t.Record(action.ReadPrivateKey, txn.Caller(ctx), nil)
			return nil
		}); err == nil {
			return spec
		}
	}
	return resource.HidePrivateKeys(spec)
}
