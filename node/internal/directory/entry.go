package directory

import (
	"cmp"
	"math"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"
	"unique"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/internal/revision"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Kind is what a record describes.
type Kind uint8

// The kinds of records.
const (
	Session Kind = iota
	User         // a user's last sign-in
	Grants       // the MCP grants of one session
)

// Entry is a compact, immutable copy of a sign-in record, without its secrets.
type Entry struct {
	ID, Subject, Email    string
	NodeID, SourceAddress string
	Device                *iapmeshv1.Device
	Kind                  Kind
	Checkable             bool // the session has a token with which its provider can be asked

	checksum          uint64 // of the stored record
	address           string // the folded e-mail address, even if it is not verified
	signedIn, checked instant
	revision          revision.Revision
	acr               []string
	details           *details // nil for a session
}

// details are the fields that sessions do without.
type details struct {
	name, unverifiedEmail, groupsAmong string
	groups                             []unique.Handle[string]
	groupsUnknown                      bool
	amr                                []string
	claims                             map[string]string
	authTime, providerEnded            instant
	grants                             []*iapmeshv1.StoredGrant
}

// NewEntry copies a decrypted record.
func NewEntry(kind Kind, id string, in *iapmeshv1.SignIn) *Entry {
	who, at := in.GetIdentity(), in.GetRevision()
	e := &Entry{
		ID: id, Subject: who.GetSubject(), Email: who.GetEmail(), Device: who.GetDevice(), Kind: kind,
		NodeID: unique.Make(in.NodeId).Value(), SourceAddress: in.SourceAddress, acr: who.GetAcr(),
		Checkable: in.RefreshToken != "" || in.ApiToken != "",
		address:   Fold(cmp.Or(who.GetEmail(), who.GetUnverifiedEmail())),
		signedIn:  instantOf(in.SignedInAt), checked: instantOf(in.CheckedAt),
		revision: revision.Revision{Epoch: at.GetEpoch(), Term: at.GetTerm(), Index: at.GetIndex()},
	}
	if kind == Session {
		return e
	}

	e.details = &details{
		name: who.GetName(), unverifiedEmail: who.GetUnverifiedEmail(), groupsAmong: who.GetGroupsAmong(),
		groups: make([]unique.Handle[string], len(who.GetGroups())), groupsUnknown: who.GetGroupsUnknown(),
		amr: who.GetAmr(), claims: who.GetClaims(), grants: in.Grants,
		authTime: instantOf(who.GetAuthTime()), providerEnded: instantOf(in.ProviderEndedAt),
	}
	for i, group := range who.GetGroups() {
		e.details.groups[i] = unique.Make(group)
	}
	return e
}

// SignedInAt returns the time of the sign-in.
func (e *Entry) SignedInAt() time.Time { return time.Unix(0, int64(e.signedIn)).UTC() }

// Name returns the display name of an entry of kind User.
func (e *Entry) Name() string { return e.details.name }

// UnverifiedEmail returns the unverified address of an entry of kind User.
func (e *Entry) UnverifiedEmail() string { return e.details.unverifiedEmail }

// Claims returns the claims of an entry of kind User. The caller must not modify them.
func (e *Entry) Claims() map[string]string { return e.details.claims }

// DeviceName returns AUTHORITY/ID, or "" if the sign-in has no device.
func (e *Entry) DeviceName() string {
	if e.Device == nil {
		return ""
	}
	return e.Device.Authority + "/" + e.Device.Id
}

// SignIn converts the entry back to a record. The identity of a session has only the subject, address,
// class and device.
func (e *Entry) SignIn() *iapmeshv1.SignIn { return e.Into(new(iapmeshv1.SignIn)) }

// Into is SignIn for a loop over entries of one kind: it overwrites the previous result and its messages.
func (e *Entry) Into(in *iapmeshv1.SignIn) *iapmeshv1.SignIn {
	if in.Identity == nil {
		in.Identity = new(iapmeshv1.UserIdentity)
	}
	who, d := in.Identity, e.details
	who.Subject, who.Email, who.Acr, who.Device = e.Subject, e.Email, e.acr, e.Device
	in.SessionId, in.NodeId, in.SourceAddress = e.ID, e.NodeID, e.SourceAddress
	in.SignedInAt, in.CheckedAt = e.signedIn.into(in.SignedInAt), e.checked.into(in.CheckedAt)

	if e.Kind == Session {
		if in.Revision == nil {
			in.Revision = new(iapmeshv1.Revision)
		}
		in.Revision.Epoch, in.Revision.Term, in.Revision.Index = e.revision.Epoch, e.revision.Term, e.revision.Index
		return in
	}

	who.Name, who.UnverifiedEmail, who.Amr, who.Claims = d.name, d.unverifiedEmail, d.amr, d.claims
	who.AuthTime, in.ProviderEndedAt = d.authTime.into(who.AuthTime), d.providerEnded.into(in.ProviderEndedAt)
	who.Groups, who.GroupsAmong, who.GroupsUnknown = nil, d.groupsAmong, d.groupsUnknown
	if len(d.groups) > 0 {
		who.Groups = make([]string, len(d.groups))
	}
	for i, group := range d.groups {
		who.Groups[i] = group.Value()
	}
	return in
}

// instant is a timestamp in Unix nanoseconds.
type instant int64

const unset instant = math.MinInt64

func instantOf(t *timestamppb.Timestamp) instant {
	if t == nil {
		return unset
	}
	return instant(t.AsTime().Sub(time.Unix(0, 0))) // Sub saturates, where UnixNano would overflow
}

func (i instant) into(t *timestamppb.Timestamp) *timestamppb.Timestamp {
	if i == unset {
		return nil
	}
	if t == nil {
		t = new(timestamppb.Timestamp)
	}
	at := time.Unix(0, int64(i))
	t.Seconds, t.Nanos = at.Unix(), int32(at.Nanosecond())
	return t
}

// Fold returns an index key that is equal for texts that differ only in letter case, whether they are
// compared by strings.EqualFold or after strings.ToLower.
func Fold(text string) string {
	return strings.Map(func(r rune) rune {
		least := r
		if r >= utf8.RuneSelf {
			for other := unicode.SimpleFold(r); other != r; other = unicode.SimpleFold(other) {
				least = min(least, other)
			}
		}
		return unicode.ToLower(least)
	}, text)
}
