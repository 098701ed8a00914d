package signins

import (
	"encoding/json"
	"maps"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/policy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// The audit record of an allowed request does not list the user's groups, because that would add cost to
// every request. Instead, the leader records the groups once per session, and again when they change
// (docs/decisions/0047-requests-can-be-evaluated-again.md).

// maxRecorded is the maximum size of an identity, in bytes. It exceeds what a session can hold, so only a
// compromised proxy would send more.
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
		r.Detail["auth_time"] = phrase.Time(who.AuthTime)
	}
	if who.GroupsUnknown {
		r.Detail["groups"] = groupsUnknown
	}
	// Record the groups in the current format, so that the record can explain why a rule fails closed, even if
	// the rule is added later.
	if who.GroupsAmong != "" {
		r.Detail["groups_among"] = policy.AssumeCurrentGroups(who).GroupsAmong
	}
	if who.UnverifiedEmail != "" {
		r.Detail["unverified_email"] = who.UnverifiedEmail
	}
	if len(who.Claims) > 0 {
		text, _ := json.Marshal(who.Claims) // marshaling strings cannot fail
		r.Detail["claims"] = string(text)
	}
	s.cfg.Record(r)
}

const groupsUnknown = "not known"

// IdentityIn returns the user identity stored in an audit record of kind audit.KindGroups.
func IdentityIn(r *audit.Record) identity.Identity {
	who := identity.Identity{Subject: r.Actor.Subject, Email: r.Actor.Email, Groups: r.Actor.Groups,
		GroupsUnknown: r.Detail["groups"] == groupsUnknown, AMR: strings.Fields(r.Detail["amr"]),
		UnverifiedEmail: r.Detail["unverified_email"], GroupsAmong: r.Detail["groups_among"]}
	who.ReadSignInDetail(r.Detail)
	who.AuthTime, _ = time.Parse(time.RFC3339, r.Detail["auth_time"]) // zero if the provider did not report it
	_ = json.Unmarshal([]byte(r.Detail["claims"]), &who.Claims)       // most records have no claims
	return who
}
