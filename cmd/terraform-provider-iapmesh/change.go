package main

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/diag/confirm"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/skew"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// terraformSource is the source of the resources that the provider writes.
const terraformSource = "terraform"

// errExists means that the mesh has a different resource with the planned name. It is wrapped as Invalid so
// that mesh.change retries, because this run may still delete that resource.
var errExists = errors.New("a different resource has this name")

// stored is all or part of the mesh's current configuration. Its maps are keyed by kind/name.
type stored struct {
	docs   []resource.Document // the resources that this provider can decode
	hashes map[string][]byte
	owners map[string]string

	unreadable []unreadable
}

// fetch reads one resource from the leader, or all resources for the zero Ref. A missing resource is not an
// error.
func (m *mesh) fetch(ctx context.Context, only resource.Ref) (*stored, error) {
	return m.get(ctx, &iapmeshv1.GetResourcesRequest{Kind: only.Kind, Name: only.Name})
}

func (m *mesh) get(ctx context.Context, req *iapmeshv1.GetResourcesRequest) (*stored, error) {
	resp, err := iapmeshv1.NewConfigServiceClient(m).GetResources(ctx, req)
	if err != nil && (req.Name == "" || !fault.Is(err, fault.NotFound)) {
		return nil, err
	}

	s := &stored{hashes: resp.GetHashes(), owners: map[string]string{}}
	for _, e := range resp.GetManifest().GetEntries() {
		s.owners[e.Kind+"/"+e.Name] = e.Owner
	}
	for _, r := range resp.GetResources() {
		if doc, gap := skew.Decode(r); gap != nil {
			s.unreadable = append(s.unreadable, unreadable{gap, r.Spec})
		} else {
			s.docs = append(s.docs, doc)
		}
	}
	return s, nil
}

func (s *stored) has(ref resource.Ref) bool { return s.hashes[ref.String()] != nil }

// hasIdentical reports whether the mesh has a resource identical to doc.
func (s *stored) hasIdentical(doc resource.Document) bool {
	return bytes.Equal(s.hashes[doc.Ref().String()], doc.Hash[:])
}

// belongsTo reports whether a resource exists and is either unowned or owned by owner.
func (s *stored) belongsTo(ref resource.Ref, owner string) bool {
	has := s.owners[ref.String()]
	return s.has(ref) && (has == "" || has == owner)
}

// isOwnedBy is like belongsTo, but returns false for an unowned resource.
func (s *stored) isOwnedBy(ref resource.Ref, owner string) bool {
	return owner != "" && s.has(ref) && s.owners[ref.String()] == owner
}

// isFromTerraform reports whether any Terraform state has written or adopted a resource.
func (s *stored) isFromTerraform(doc resource.Document) bool {
	return doc.Source == terraformSource || s.owners[doc.Ref().String()] != ""
}

func (s *stored) isReferenced(ref resource.Ref) bool {
	return slices.ContainsFunc(s.docs, func(doc resource.Document) bool { return refersTo(doc, ref) })
}

func (s *stored) document(ref resource.Ref) (resource.Document, bool) {
	for _, doc := range s.docs {
		if doc.Ref() == ref {
			return doc, true
		}
	}
	return resource.Document{}, false
}

// change is the creation, update or rename of one resource.
type change struct {
	before resource.Document // from the Terraform state; zero for a creation
	after  resource.Document
	owner  string // owner ID from the Terraform state

	imported bool // see ownership.Unclaimed
}

func (c change) creates() bool { return c.before.Spec == nil }

func (c change) renames() bool { return !c.creates() && c.before.Ref() != c.after.Ref() }

// takesName reports whether the change gives the resource a new name, by creating or renaming it.
func (c change) takesName() bool { return c.creates() || c.renames() }

// request builds a single ApplyRequest for the whole change. It also returns the other resources that a
// rename updates. For a creation or rename, newOwner becomes the resource's owner.
func (c change) request(
	now *stored, run *ledger, newOwner string,
) (req *iapmeshv1.ApplyRequest, followers []follower) {
	req = &iapmeshv1.ApplyRequest{Base: map[string][]byte{}, Owners: map[string]string{}}
	add := func(doc resource.Document, base []byte) {
		req.Resources = append(req.Resources, messageOf(doc))
		req.Base[doc.Ref().String()] = base
	}

	switch {
	case now.hasIdentical(c.after): // the resource is being adopted, or an earlier response was lost
		add(c.after, c.after.Hash[:])
	case c.takesName():
		add(c.after, now.hashes[c.after.Ref().String()])
	default:
		add(c.after, run.base(c.before, now))
	}
	if c.takesName() {
		req.Owners[c.after.Ref().String()] = newOwner
	}

	if !c.renames() {
		return req, nil
	}
	old := c.before.Ref()
	if !now.belongsTo(old, c.owner) || run.hasClaimed(old) {
		return req, nil
	}

	req.Delete = []string{old.String()}
	req.Base[old.String()], req.Owners[old.String()] = run.base(c.before, now), c.owner

	// Update the references to the old name. A renamed route that keeps its address is the same application.
	// For other kinds, skip this if the rename only shifts the elements of a count list: two elements may
	// differ only in name, and must not inherit each other's rules.
	if old.Kind == "Route" || !c.shifts(now, run) {
		followers, _ = c.followers(now)
	}
	addFollowers(req, followers, now)
	return req, followers
}

func addFollowers(req *iapmeshv1.ApplyRequest, followers []follower, now *stored) {
	for _, f := range followers {
		ref := f.after.Ref().String()
		req.Resources, req.Base[ref] = append(req.Resources, messageOf(f.after)), now.hashes[ref]
	}
}

func messageOf(doc resource.Document) *iapmeshv1.Resource {
	return &iapmeshv1.Resource{Kind: doc.Ref().Kind, Name: doc.Ref().Name, Spec: doc.JSON, Source: doc.Source}
}

// outcome is the result of a successful change.
type outcome struct {
	*iapmeshv1.ApplyResponse
	owner   string // owner ID to store in the Terraform state
	keptOld bool   // true if a rename has left the old name in the mesh, to be deleted later
	shifted bool   // see change.shifts
}

// write applies a change, unless another writer has modified the resource since Terraform read it.
func (m *mesh) write(ctx context.Context, c change) (out outcome, err error) {
	out.owner = c.owner
	if c.takesName() {
		out.owner = cmp.Or(c.owner, m.run.newOwner())
	}

	err = m.change(ctx, func() error { return m.attempt(ctx, c, &out) })
	return out, err
}

// maxConflicts limits the attempts at a change when the mesh keeps changing between the read and the write.
const maxConflicts = 5

func (m *mesh) attempt(ctx context.Context, c change, out *outcome) (err error) {
	scope, unlock := m.run.lockFor(c)
	defer unlock()

	var last *iapmeshv1.ApplyRequest
	for range maxConflicts {
		now, fetchErr := m.fetch(ctx, scope)
		if fetchErr != nil {
			return fetchErr
		}
		if c.takesName() && !c.mayTake(now, &m.run) {
			// Release the old name, or two resources that swap names would wait for each other.
			if c.renames() && now.belongsTo(c.before.Ref(), c.owner) &&
				m.run.release(c.before.Ref(), release{owner: c.owner, state: c.before}) {
				m.nextChange(true)
			}
			return fault.Wrap(fault.Invalid, errExists)
		}

		if err := c.checkUnreadable(now); err != nil {
			return err
		}

		returning, reuseErr := c.returningFollowers(now, &m.run)
		if reuseErr != nil {
			return reuseErr
		}
		req, followers := c.request(now, &m.run, out.owner)
		addFollowers(req, returning, now)
		m.claimIfUnowned(c, now, req, out)
		if proto.Equal(req, last) {
			break // retrying the same request would conflict again
		}
		last = req

		m.run.noteFollowers(slices.Concat(followers, returning))
		err = m.commit(ctx, prepared{c, now, req, followers}, out)
		if !fault.Is(err, fault.Conflict) {
			break
		}
	}
	return err
}

// prepared is a change together with its request and the configuration that the request is based on.
type prepared struct {
	change
	now       *stored
	req       *iapmeshv1.ApplyRequest
	followers []follower
}

// commit sends a change to the leader, and records it in the ledger.
func (m *mesh) commit(ctx context.Context, c prepared, out *outcome) (err error) {
	api, deletes := iapmeshv1.NewConfigServiceClient(m), len(c.req.Delete) > 0
	out.shifted = c.shifts(c.now, &m.run)

	out.ApplyResponse, err = api.Apply(ctx, c.req)

	// Keeping the old name would hide a missing confirmation, unless another resource is about to take the name.
	inUse := fault.Is(err, fault.Invalid) && (out.shifted || !confirm.IsMissing(err))
	if inUse && deletes && len(c.followers) == 0 && c.mayKeepOldName(c.now, &m.run) {
		resp, retryErr := api.Apply(ctx, c.keepingOldName(c.req, c.now))
		if !fault.Is(retryErr, fault.Invalid) { // otherwise keep the first error, which is more informative
			out.ApplyResponse, out.keptOld, err = resp, retryErr == nil, retryErr
		}
	}
	if err != nil {
		return err
	}

	m.run.noteWritten(c.after.Ref())
	if c.takesName() {
		m.run.claim(c.after.Ref())
	}

	switch {
	case out.keptOld:
		m.deleteLater(c.before.Ref(), out.owner)
	case len(c.followers) > 0:
		m.run.vacate(vacancy{c.change, c.followers})
	case deletes:
		m.run.release(c.before.Ref(), release{owner: c.owner})
	}
	return nil
}

// deleted reports whether the change deleted any resource.
func (o outcome) deleted() bool {
	return slices.ContainsFunc(o.GetChanges(),
		func(ch *iapmeshv1.ResourceChange) bool { return ch.Action == "delete" })
}

// remove deletes a resource, unless another Terraform resource has adopted it. The response is nil if the
// resource was adopted in this run, or if its deletion is postponed.
func (m *mesh) remove(
	ctx context.Context, ref resource.Ref, as ownership,
) (resp *iapmeshv1.DeleteResourceResponse, err error) {
	req := &iapmeshv1.DeleteResourceRequest{Kind: ref.Kind, Name: ref.Name}
	if !as.Replaced {
		req.Owner = &as.Owner
	}

	err = m.change(ctx, func() (err error) {
		defer m.run.lock(ref)()
		if m.run.hasClaimed(ref) {
			return nil
		}
		resp, err = iapmeshv1.NewConfigServiceClient(m).DeleteResource(ctx, req)
		if !resp.GetKept() && m.run.release(ref, release{owner: as.Owner}) {
			m.nextChange(true)
		}
		if as.HandedOver && fault.Is(err, fault.Invalid) {
			return nil
		}
		if as.Outlives != nil && confirm.IsMissing(err) {
			return m.deleteAfterRoutes(ctx, ref, as.Owner)
		}
		return err
	})
	return resp, err
}
