package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// terraformSource is the source of the resources that the provider writes.
const terraformSource = "terraform"

// errExists means that the mesh has a different resource with the planned name. It is Invalid, so that
// mesh.change tries again: this run may still delete that resource.
var errExists = errors.New("a different resource has this name")

// stored is the configuration in force, or a part of it. Its maps are keyed by kind/name.
type stored struct {
	docs   []resource.Document // those that this provider can decode
	hashes map[string][]byte
	owners map[string]string
}

// fetch reads one resource from the leader, or all for the zero Ref. A missing resource is no error.
func (m *mesh) fetch(ctx context.Context, only resource.Ref) (*stored, error) {
	resp, err := iapmeshv1.NewConfigServiceClient(m).GetResources(ctx,
		&iapmeshv1.GetResourcesRequest{Kind: only.Kind, Name: only.Name})
	if err != nil && (only.Name == "" || !fault.Is(err, fault.NotFound)) {
		return nil, err
	}

	s := &stored{hashes: resp.GetHashes(), owners: map[string]string{}}
	for _, e := range resp.GetManifest().GetEntries() {
		s.owners[e.Kind+"/"+e.Name] = e.Owner
	}
	for _, r := range resp.GetResources() {
		if doc, err := resource.FromJSON(resource.Ref{Kind: r.Kind, Name: r.Name}, r.Spec, r.Source); err == nil {
			s.docs = append(s.docs, doc)
		}
	}
	return s, nil
}

func (s *stored) has(ref resource.Ref) bool { return s.hashes[ref.String()] != nil }

// hasIdentical reports whether the mesh has a resource exactly as it is planned.
func (s *stored) hasIdentical(doc resource.Document) bool {
	return bytes.Equal(s.hashes[doc.Ref().String()], doc.Hash[:])
}

// belongsTo reports whether a resource exists, and has this owner or none.
func (s *stored) belongsTo(ref resource.Ref, owner string) bool {
	has := s.owners[ref.String()]
	return s.has(ref) && (has == "" || has == owner)
}

// change is the creation, update or rename of one resource.
type change struct {
	before resource.Document // from the state; zero for a creation
	after  resource.Document
	owner  string // from the state
}

func (c change) creates() bool { return c.before.Spec == nil }

func (c change) renames() bool { return !c.creates() && c.before.Ref() != c.after.Ref() }

// takesName reports whether the change gives the resource a name that it has not had in the state.
func (c change) takesName() bool { return c.creates() || c.renames() }

// request returns the one Apply that makes the whole change, and the other resources that a rename updates.
// If the change takes a name, newOwner becomes the resource's owner.
func (c change) request(
	now *stored, run *ledger, newOwner string,
) (req *iapmeshv1.ApplyRequest, followers []follower) {
	req = &iapmeshv1.ApplyRequest{Base: map[string][]byte{}, Owners: map[string]string{}}
	add := func(doc resource.Document, base []byte) {
		req.Resources = append(req.Resources, messageOf(doc))
		req.Base[doc.Ref().String()] = base
	}

	switch {
	case now.hasIdentical(c.after): // it is adopted, or the answer to an earlier attempt was lost
		add(c.after, c.after.Hash[:])
	case c.takesName():
		add(c.after, nil)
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
	followers, _ = c.followers(now)
	for _, f := range followers {
		add(f.after, now.hashes[f.after.Ref().String()])
	}
	return req, followers
}

func messageOf(doc resource.Document) *iapmeshv1.Resource {
	return &iapmeshv1.Resource{Kind: doc.Ref().Kind, Name: doc.Ref().Name, Spec: doc.JSON, Source: doc.Source}
}

// outcome is what a successful change has done.
type outcome struct {
	*iapmeshv1.ApplyResponse
	owner   string // for the state
	adopted bool   // the mesh had the resource already
}

// write makes a change, unless somebody else has changed the resource since Terraform read it.
func (m *mesh) write(ctx context.Context, c change) (out outcome, err error) {
	out.owner = c.owner
	if c.takesName() {
		out.owner = rand.Text()
	}

	err = m.change(ctx, func() error { return m.attempt(ctx, c, &out) })
	return out, err
}

// maxConflicts limits how often an attempt starts over because the mesh changed between its two calls.
const maxConflicts = 5

func (m *mesh) attempt(ctx context.Context, c change, out *outcome) (err error) {
	ref, scope := c.after.Ref(), c.after.Ref()
	if c.renames() {
		scope = resource.Ref{}
	}
	defer m.run.lock(scope)()

	// The configuration may have kept those references for this resource, which would then lack its rules.
	if c.takesName() && m.run.hasVacated(ref) {
		return fault.New(fault.Conflict, "this run renamed another resource that had this name, and updated the "+
			"rules that referred to it. Plan and apply again so that Terraform corrects those rules too")
	}

	var last *iapmeshv1.ApplyRequest
	for range maxConflicts {
		now, fetchErr := m.fetch(ctx, scope)
		if fetchErr != nil {
			return fetchErr
		}
		if c.takesName() && now.has(ref) && !now.hasIdentical(c.after) {
			return fault.Wrap(fault.Invalid, errExists)
		}

		req, followers := c.request(now, &m.run, out.owner)
		if proto.Equal(req, last) {
			break // the conflict is real
		}
		last = req

		m.run.noteFollowers(followers)
		out.adopted = c.takesName() && now.has(ref)
		out.ApplyResponse, err = iapmeshv1.NewConfigServiceClient(m).Apply(ctx, req)
		if err == nil && c.takesName() {
			m.run.claim(ref)
		}
		if err == nil && len(followers) > 0 {
			m.run.vacate(c.before.Ref())
		}
		if !fault.Is(err, fault.Conflict) {
			break
		}
	}
	return err
}

// deleted reports whether an Apply has deleted anything.
func (o outcome) deleted() bool {
	return slices.ContainsFunc(o.GetChanges(),
		func(ch *iapmeshv1.ResourceChange) bool { return ch.Action == "delete" })
}

// remove deletes a resource, unless another Terraform resource has adopted it. The response is nil if that
// has happened in this run.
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
		return err
	})
	return resp, err
}
