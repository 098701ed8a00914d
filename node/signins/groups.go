package signins

import (
	"encoding/json"
	"maps"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/policy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// The record of an allowed request does not say in which groups the user is: that would cost each request.
// The leader records it once for each session, and again when it changes
// (docs/decisions/0047-a-request-can-be-decided-again.md).

// maxRecorded is more than the bytes of any identity that a session can hold: only a stolen proxy sends more.
const maxRecorded = 12 << 10

func (s *SignIns) recordGroups(in *iapmeshv1.SignIn) {
	if s.cfg.Record == nil || proto.Size(in.Identity) > maxRecorded {
		return
	}
	who := IdentityOf(in.Identity)
	r := &audit.Record{Kind: audit.KindGroups, Time: s.cfg.Now(), Detail: map[string]string{},
		Actor: audit.Actor{Subject: who.Subject, Email: who.Email, SessionID: in.SessionId, MintingNode: in.NodeId,
			Groups: who.Groups, SignedInAt: in.SignedInAt.AsTime(), CheckedAt: in.CheckedAt.AsTime()}}
	if len(who.AMR) > 0 {
		r.Detail["amr"] = strings.Join(who.AMR, " ")
	}
	maps.Copy(r.Detail, who.SignInDetail())
	if !who.AuthTime.IsZero() {
		r.Detail["auth_time"] = who.AuthTime.UTC().Format(time.RFC3339)
	}
	if who.GroupsUnknown {
		r.Detail["groups"] = groupsUnknown
	}
	if who.GroupsAmong != "" { // the format explains why a rule fails closed, even one that is added later
		r.Detail["groups_among"] = policy.AssumeCurrentGroups(who).GroupsAmong
	}
	if who.UnverifiedEmail != "" {
		r.Detail["unverified_email"] = who.UnverifiedEmail
	}
	if len(who.Claims) > 0 {
		text, _ := json.Marshal(who.Claims) // texts cannot fail
		r.Detail["claims"] = string(text)
	}
	s.cfg.Record(r)
}

const groupsUnknown = "not known"

// IdentityIn returns who the user was by a record of kind groups.
func IdentityIn(r *audit.Record) identity.Identity {
	who := identity.Identity{Subject: r.Actor.Subject, Email: r.Actor.Email, Groups: r.Actor.Groups,
		GroupsUnknown: r.Detail["groups"] == groupsUnknown, AMR: strings.Fields(r.Detail["amr"]),
		UnverifiedEmail: r.Detail["unverified_email"], GroupsAmong: r.Detail["groups_among"]}
	who.ReadSignInDetail(r.Detail)
	who.AuthTime, _ = time.Parse(time.RFC3339, r.Detail["auth_time"]) // zero if the provider did not say it
	_ = json.Unmarshal([]byte(r.Detail["claims"]), &who.Claims)       // most records have none
	return who
}
