package state

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Requests for temporary groups. Each node decides by its own view and clock whether one counts, so a
// membership also ends where the leader cannot be reached (docs/decisions/0065). Callers must not change the
// requests that they get.

// PutAccessRequest encodes a request.
func PutAccessRequest(r *iapmeshv1.AccessRequest) store.Entry {
	return put(PrefixAccessRequest+r.Id, r)
}

// IsOpen reports whether a request can still be answered.
func IsOpen(r *iapmeshv1.AccessRequest, now time.Time) bool {
	return r.State == iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_OPEN && now.Before(Time(r.EndsAt))
}

// IsInForce reports whether a request is approved, and its time is not over.
func IsInForce(r *iapmeshv1.AccessRequest, now time.Time) bool {
	return r.State == iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_APPROVED && now.Before(Time(r.EndsAt))
}

type storedRequest struct {
	*iapmeshv1.AccessRequest
	written revision.Revision
}

// accessRequests never changes once a view has it.
type accessRequests struct {
	byID      map[string]storedRequest
	bySubject map[string][]storedRequest
	lostAt    revision.Revision // when the mesh noted that it has lost commits; zero: it has not
}

// after returns the requests after a commit, and the problems of its records. a may be nil.
func (a *accessRequests) after(entries []store.Entry) (_ *accessRequests, problems []error) {
	var next *accessRequests
	for _, e := range entries {
		id, isRequest := strings.CutPrefix(e.Key, PrefixAccessRequest)
		if !isRequest && e.Key != PathLostCommits {
			continue
		}
		if next == nil {
			next = &accessRequests{byID: map[string]storedRequest{}, bySubject: map[string][]storedRequest{}}
			if a != nil {
				maps.Copy(next.byID, a.byID)
				next.lostAt = a.lostAt
			}
		}
		stored := func(r *iapmeshv1.AccessRequest) storedRequest { return storedRequest{r, e.Revision} }
		switch {
		case isRequest:
			if err := record(next.byID, id, e, sure(stored), (*iapmeshv1.AccessRequest).GetId); err != nil {
				problems = append(problems, err)
			}
		case e.Deleted:
			next.lostAt = revision.Revision{}
		default:
			next.lostAt = e.Revision
		}
	}
	if next == nil {
		return a, nil
	}
	for _, r := range next.byID {
		subject := r.Requester.GetSubject()
		next.bySubject[subject] = append(next.bySubject[subject], r)
	}
	return next, problems
}

// RequesterRevoked is one of the reasons that VoidAccessRequests gives.
const RequesterRevoked = "the user was revoked"

// whyVoid says why a request no longer counts, whatever its state; empty if it does.
func (v *View) whyVoid(r storedRequest) string {
	requester := identity.Identity{Subject: r.Requester.GetSubject(), Email: r.Requester.GetEmail()}
	switch {
	case r.Epoch != v.Revision.Epoch || v.Keyring.Fenced(r.written):
		return "the mesh was restored, recovered or moved to another engine"
	case r.written.Before(v.requests.lostAt): // its withdrawal may be among them
		return "the mesh has lost changes"
	case v.Config.TemporaryGroups[r.Group] == nil:
		return "the temporary group was deleted"
	case r.State != iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_WITHDRAWN &&
		v.Keyring.RevocationOf(&requester, "", r.written) != nil:
		return RequesterRevoked
	}
	for _, id := range r.Nodes {
		switch n := v.Keyring.Nodes[id]; {
		case n == nil || !n.TokensCount():
			return "proxy " + id + " is no longer trusted"
		case n.State == keyring.NodeLeft && (v.quarantines(n.ProvisioningKey) || v.quarantines(n.BoundKey)):
			return "it went through proxy " + id + ", whose key was revoked" // see Snapshot.LeftBehind
		}
	}
	return ""
}

// quarantines reports whether a provisioning key was revoked with a quarantine of its nodes.
func (v *View) quarantines(key string) bool {
	k := v.Keyring.Keys[key]
	return k != nil && k.State == keyring.KeyRevoked && k.Cascade == keyring.CascadeQuarantine
}

// VoidAccessRequests says of each stored request that no longer counts why not. The leader deletes them, so
// that none can count again. No other method returns them.
func (v *View) VoidAccessRequests() map[*iapmeshv1.AccessRequest]string {
	if v.requests == nil {
		return nil
	}
	void := map[*iapmeshv1.AccessRequest]string{}
	for _, r := range v.requests.byID {
		if why := v.whyVoid(r); why != "" {
			void[r.AccessRequest] = why
		}
	}
	return void
}

// HasAccessRequests reports whether any request is stored.
func (v *View) HasAccessRequests() bool { return v.requests != nil && len(v.requests.byID) > 0 }

// AccessRequest returns the request with this id; nil if there is none.
func (v *View) AccessRequest(id string) *iapmeshv1.AccessRequest {
	if v.requests != nil {
		if r, ok := v.requests.byID[id]; ok && v.whyVoid(r) == "" {
			return r.AccessRequest
		}
	}
	return nil
}

// AccessRequests lists all requests, the newest first.
func (v *View) AccessRequests() []*iapmeshv1.AccessRequest {
	if v.requests == nil {
		return nil
	}
	return v.listed(slices.Collect(maps.Values(v.requests.byID)))
}

// AccessRequestsOf lists the requests of one user, the newest first.
func (v *View) AccessRequestsOf(subject string) []*iapmeshv1.AccessRequest {
	if v.requests == nil {
		return nil
	}
	return v.listed(v.requests.bySubject[subject])
}

func (v *View) listed(stored []storedRequest) (out []*iapmeshv1.AccessRequest) {
	for _, r := range stored {
		if v.whyVoid(r) == "" {
			out = append(out, r.AccessRequest)
		}
	}
	slices.SortFunc(out, func(a, b *iapmeshv1.AccessRequest) int {
		return cmp.Or(Time(b.AskedAt).Compare(Time(a.AskedAt)), strings.Compare(a.Id, b.Id))
	})
	return out
}

// Memberships are the requests by which a user is in temporary groups: for each group the one that lasts
// longest, sorted by group.
type Memberships []*iapmeshv1.AccessRequest

// Memberships returns those of a user. One counts only while the user is among the requesters of its group.
// For a user without any, it allocates nothing.
func (v *View) Memberships(who *identity.Identity, now time.Time) (held Memberships) {
	if v.requests == nil {
		return nil
	}
	for _, r := range v.requests.bySubject[who.Subject] {
		if IsInForce(r.AccessRequest, now) && v.whyVoid(r) == "" && v.Config.MayAsk(who, r.Group) {
			held = append(held, r.AccessRequest)
		}
	}
	slices.SortFunc(held, func(a, b *iapmeshv1.AccessRequest) int {
		return cmp.Or(strings.Compare(a.Group, b.Group), Time(b.EndsAt).Compare(Time(a.EndsAt)),
			strings.Compare(a.Id, b.Id))
	})
	return slices.CompactFunc(held, func(a, b *iapmeshv1.AccessRequest) bool { return a.Group == b.Group })
}

// Groups returns their groups, each as temporary/NAME.
func (m Memberships) Groups() (groups []string) {
	for _, r := range m {
		groups = append(groups, identity.TemporaryPrefix+r.Group)
	}
	return groups
}
