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

// Kind is the type of a record.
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
	Checkable             bool // the session has a token for rechecking the user with the provider
	HasGroups             bool // see the function HasGroups

	checksum          uint64 // hash of the stored record
	address           string // the folded e-mail address, even if it is not verified
	signedIn, checked instant
	acr               []string
	groupsCause       unique.Handle[string]
	session           *sessionDetails // nil unless it is a session
	details           *details        // nil for a session
}

// sessionDetails are the fields that only sessions have.
type sessionDetails struct {
	revision                                  revision.Revision
	unverifiedEmail, providerSession, browser string
	tokensEnd                                 instant
}

// details holds the fields of entries other than sessions.
type details struct {
	name, unverifiedEmail, groupsAmong string
	groups                             []unique.Handle[string]
	origin                             unique.Handle[origin]
	groupsUnknown, authTimeSigned      bool
	atConsole                          bool
	amr                                []string
	claims                             map[string]string
	authTime, providerEnded            instant
	grants                             []*iapmeshv1.StoredGrant
}

type withDetails[T sessionDetails | details] struct {
	entry   Entry
	details T
}

// NewEntry copies a decrypted record. Decoder must read each field that is used here.
func NewEntry(kind Kind, id string, in *iapmeshv1.SignIn) *Entry {
	who, at := in.GetIdentity(), in.GetRevision()
	common := Entry{
		ID: id, Subject: who.GetSubject(), Email: who.GetEmail(), Device: who.GetDevice(), Kind: kind,
		NodeID: in.NodeId, SourceAddress: in.SourceAddress, acr: who.GetAcr(),
		Checkable: in.RefreshToken != "" || in.ApiToken != "",
		HasGroups: HasGroups(who), groupsCause: unique.Make(who.GetGroupsCause()),
		signedIn: instantOf(in.SignedInAt), checked: instantOf(in.CheckedAt),
	}

	// An entry shares one allocation with its details, which saves cache misses.
	var e *Entry
	if kind == Session {
		both := &withDetails[sessionDetails]{common, sessionDetails{
			revision:        revision.Revision{Epoch: at.GetEpoch(), Term: at.GetTerm(), Index: at.GetIndex()},
			unverifiedEmail: who.GetUnverifiedEmail(), providerSession: in.ProviderSession, browser: in.Browser,
			tokensEnd: instantOf(in.TokensEndAt),
		}}
		e, both.entry.session = &both.entry, &both.details
	} else {
		both := &withDetails[details]{common, detailsOf(in)}
		e, both.entry.details = &both.entry, &both.details
	}

	e.address = Fold(cmp.Or(e.Email, who.GetUnverifiedEmail()))
	return e
}

// HasGroups reports whether the identity provider has sent groups, even if none of them was kept.
func HasGroups(who *iapmeshv1.UserIdentity) bool {
	return len(who.GetGroups()) > 0 || who.GetGroupsAmong() != ""
}

func detailsOf(in *iapmeshv1.SignIn) details {
	who := in.GetIdentity()
	d := details{
		name: who.GetName(), unverifiedEmail: who.GetUnverifiedEmail(), groupsAmong: who.GetGroupsAmong(),
		groups: make([]unique.Handle[string], len(who.GetGroups())), groupsUnknown: who.GetGroupsUnknown(),
		amr: who.GetAmr(), claims: who.GetClaims(), grants: in.Grants, origin: originOf(who),
		authTime: instantOf(who.GetAuthTime()), providerEnded: instantOf(in.ProviderEndedAt),
		authTimeSigned: in.AuthTimeSigned, atConsole: in.Administrative,
	}
	for i, group := range who.GetGroups() {
		d.groups[i] = unique.Make(group)
	}
	return d
}

// SignedInAt returns the time of the sign-in.
func (e *Entry) SignedInAt() time.Time { return time.Unix(0, int64(e.signedIn)).UTC() }

// AtConsole reports whether the user signed in to the console rather than to an application. Releases before
// 0.8 did not record this.
func (e *Entry) AtConsole() bool { return e.details != nil && e.details.atConsole }

// Name returns the display name of an entry of kind User.
func (e *Entry) Name() string { return e.details.name }

// UnverifiedEmail returns the unverified address of an entry of kind User.
func (e *Entry) UnverifiedEmail() string { return e.details.unverifiedEmail }

// GroupsAmong returns UserIdentity.GroupsAmong for an entry of kind User.
func (e *Entry) GroupsAmong() string { return e.details.groupsAmong }

// Claims returns the claims of an entry of kind User. The caller must not modify them.
func (e *Entry) Claims() map[string]string { return e.details.claims }

// DeviceName returns AUTHORITY/ID, or "" if the sign-in has no device.
func (e *Entry) DeviceName() string {
	if e.Device == nil {
		return ""
	}
	return e.Device.Authority + "/" + e.Device.Id
}

// SignIn converts the entry back to a record. For a session, the identity contains only the subject, email
// address, authentication class, device and the cause of missing groups.
func (e *Entry) SignIn() *iapmeshv1.SignIn { return e.Into(new(iapmeshv1.SignIn)) }

// Into is like SignIn, but overwrites in and its nested messages instead of allocating. It is meant for loops
// over entries of one kind.
func (e *Entry) Into(in *iapmeshv1.SignIn) *iapmeshv1.SignIn {
	if in.Identity == nil {
		in.Identity = new(iapmeshv1.UserIdentity)
	}
	who, d := in.Identity, e.details
	who.Subject, who.Email, who.Acr, who.Device = e.Subject, e.Email, e.acr, e.Device
	who.GroupsCause = e.groupsCause.Value()
	in.SessionId, in.NodeId, in.SourceAddress = e.ID, e.NodeID, e.SourceAddress
	in.SignedInAt, in.CheckedAt = e.signedIn.into(in.SignedInAt), e.checked.into(in.CheckedAt)

	if s := e.session; s != nil {
		if in.Revision == nil {
			in.Revision = new(iapmeshv1.Revision)
		}
		at := in.Revision
		at.Epoch, at.Term, at.Index = s.revision.Epoch, s.revision.Term, s.revision.Index
		who.UnverifiedEmail, in.ProviderSession, in.Browser = s.unverifiedEmail, s.providerSession, s.browser
		in.TokensEndAt = s.tokensEnd.into(in.TokensEndAt)
		return in
	}

	who.Name, who.UnverifiedEmail, who.Amr, who.Claims = d.name, d.unverifiedEmail, d.amr, d.claims
	who.AuthTime, in.ProviderEndedAt = d.authTime.into(who.AuthTime), d.providerEnded.into(in.ProviderEndedAt)
	in.AuthTimeSigned = d.authTimeSigned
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

// Fold returns an index key that is the same for strings that differ only in letter case, whether they are
// compared by strings.EqualFold or after strings.ToLower.
func Fold(text string) string {
	return strings.Map(func(r rune) rune {
		folded := r
		if r >= utf8.RuneSelf {
			for other := unicode.SimpleFold(r); other != r; other = unicode.SimpleFold(other) {
				folded = min(folded, other)
			}
		}
		return unicode.ToLower(folded)
	}, text)
}
