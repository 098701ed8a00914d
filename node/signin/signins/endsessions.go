package signins

import (
	"cmp"
	"context"
	"fmt"
	"hash/maphash"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/signin/directory"
	"github.com/iapmesh/iapmesh/node/signin/internal/ranked"
	"github.com/iapmesh/iapmesh/node/signin/internal/sessionid"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// MaxProviderSession is the maximum length of a provider's session ID, in bytes.
const MaxProviderSession = 256

// These limits keep a provider from ending all users' sessions by mistake. Within limitFor, it may end the
// sessions of a tenth of its users, or of minEnded users if that is more. Normal sign-outs stay below that
// limit, even at the end of a working day.
const (
	limitFor = 10 * time.Minute
	minEnded = 20
	// maxUnknown is the limit for users without a known sign-in. They lose no session, but every node has to
	// store the revocation.
	maxUnknown = 1000
)

// Who selects the sessions that an identity provider ends. Setting one field is enough.
type Who struct {
	// Session is the provider's session ID: the sid claim or saml.Session.Digest. If set, only the sessions
	// created from it are ended, plus Subject's sessions whose provider session is unknown.
	Session string
	Subject string // <idp>/<subject>; ends all sessions of this user
	Email   string // ends all sessions of the provider's users with this address
}

// known is the index entry of a sign-in. It holds the identifiers that providers use for the sign-in, and its
// browser and start time, which order the sign-ins of one browser.
type known struct {
	subject, email, session, browser string
	since                            int64 // sign-in time, in Unix seconds
	checkable                        bool  // whether the sign-in has a token for provider checks
}

func knownOf(in *iapmeshv1.SignIn) known {
	who := in.GetIdentity()
	return known{who.GetSubject(), cmp.Or(who.GetEmail(), who.GetUnverifiedEmail()), in.GetProviderSession(),
		in.GetBrowser(), in.GetSignedInAt().GetSeconds(), tokenOf(in) != ""}
}

// follows reports whether k is a later sign-in of the same user in the same browser.
func (k known) follows(other known) bool {
	return k.browser != "" && k.browser == other.browser && k.subject == other.subject && k.since > other.since
}

// matchedBy reports whether who selects this sign-in. The caller must check that the sign-in belongs to the
// reporting provider.
func (k known) matchedBy(who Who) bool {
	if who.Session != "" && k.session != "" {
		return k.session == who.Session && (who.Subject == "" || k.subject == who.Subject)
	}
	return who.Subject != "" && k.subject == who.Subject ||
		who.Email != "" && strings.EqualFold(k.email, who.Email)
}

func (k known) provider() string {
	provider, _, _ := strings.Cut(k.subject, "/")
	return provider
}

const maxNames = 4 // maximum number of index keys per sign-in

// names returns the index keys of a sign-in. Unauthenticated clients can make the leader search for a
// session, so lookups must be fast.
func (k known) names(id string) []string {
	names := append(make([]string, 0, maxNames), k.subject, browserName(id))
	if k.session != "" {
		names = append(names, k.provider()+" "+k.session)
	}
	if k.email != "" {
		names = append(names, addressKey(k.email))
	}
	return names
}

// addressKey returns the index key for an email address. It cannot collide with other keys, because no
// provider name starts with "@".
func addressKey(email string) string { return "@" + directory.Fold(email) }

// index looks up sign-ins by the keys that known.names returns.
type index struct {
	of        map[string]known // by session ID
	byName    *ranked.Set[string]
	seed      maphash.Seed
	count     map[string]int // number of sign-ins, by provider
	checkable map[string]int // number of checkable sign-ins, by provider
}

// posting returns the index item that maps a name to a session ID. It holds only the name's hash, to save
// memory.
func (x *index) posting(name, id string) ranked.Item[string] {
	return ranked.Item[string]{Rank: maphash.String(x.seed, name), Value: id}
}

// newIndex indexes sessions by their names, and takes ownership of the map, which may be nil.
func newIndex(sessions map[string]known) *index {
	if sessions == nil {
		sessions = map[string]known{}
	}
	x := &index{of: sessions, byName: ranked.New(strings.Compare), seed: maphash.MakeSeed(),
		count: map[string]int{}, checkable: map[string]int{}}

	postings := make([]ranked.Item[string], 0, maxNames*len(sessions))
	for id, k := range sessions {
		x.addCount(k, 1)
		for _, name := range k.names(id) {
			postings = append(postings, x.posting(name, id))
		}
	}
	x.byName.Add(postings...)
	return x
}

func (x *index) addCount(k known, n int) {
	x.count[k.provider()] += n
	if k.checkable {
		x.checkable[k.provider()] += n
	}
}

// ids returns the IDs of the sessions indexed under name.
func (x *index) ids(name string) (found []string) {
	first := x.posting(name, "")
	for p := range x.byName.From(first) {
		if p.Rank != first.Rank {
			break
		}
		id := p.Value
		if k := x.of[id]; k.subject == name || slices.Contains(k.names(id), name) { // hashes can collide
			found = append(found, id)
		}
	}
	return found
}

func (x *index) put(id string, k known) {
	if x.of[id] == k {
		return
	}
	x.drop(id)
	x.of[id] = k
	x.addCount(k, 1)
	for _, name := range k.names(id) {
		x.byName.Add(x.posting(name, id))
	}
}

func (x *index) drop(id string) {
	k, ok := x.of[id]
	if !ok {
		return
	}
	delete(x.of, id)
	x.addCount(k, -1)
	for _, name := range k.names(id) {
		x.byName.Delete(x.posting(name, id))
	}
}

// lookup returns the IDs of the sessions that may match who. The caller must confirm each with matchedBy.
func (x *index) lookup(provider string, who Who) []string {
	ids := slices.Concat(x.ids(provider+" "+who.Session), x.ids(who.Subject), x.ids(addressKey(who.Email)))
	slices.Sort(ids)
	return slices.Compact(ids)
}

// sameBrowser reports whether two sign-ins belong to the same user in the same browser.
func (x *index) sameBrowser(id, other string) bool {
	a, b := x.of[id], x.of[other]
	return a.subject == b.subject &&
		(sessionid.SameBrowser(id, other) || a.browser != "" && a.browser == b.browser)
}

// BelongElsewhere reports whether any of the given provider sessions is known to belong to a different user
// or browser than the caller's provider session, own. The session IDs have the format of Who.Session.
func (s *SignIns) BelongElsewhere(
	ctx context.Context, provider string, sessions []string, own string,
) (bool, error) {
	if _, _, err := s.leading(); err != nil {
		return false, err
	}
	if err := s.ensureLoaded(ctx); err != nil {
		return false, err
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	ownIDs := s.known.ids(provider + " " + own)
	for _, session := range sessions {
		for _, id := range s.known.ids(provider + " " + session) {
			if !slices.ContainsFunc(ownIDs, func(other string) bool { return s.known.sameBrowser(id, other) }) {
				return true, nil
			}
		}
	}
	return false, nil
}

// EndSessions revokes, in every region, the sessions that an identity provider reports as ended. The caller
// must have verified that the request comes from that provider. It is idempotent. It returns Exhausted if the
// provider has ended too many users' sessions and must retry later; administrators then see a warning.
func (s *SignIns) EndSessions(ctx context.Context, provider string, who Who, reason string) error {
	term, _, err := s.leading()
	if err != nil {
		return err
	}

	if who == (Who{}) || who.Subject != "" && !strings.HasPrefix(who.Subject, provider+"/") {
		return fault.New(fault.Invalid, "identity provider %s names nobody, or another provider's user", provider)
	}

	if err := s.ensureLoaded(ctx); err != nil {
		return err
	}
	if err := s.endLateSessions(ctx, provider, who); err != nil {
		return err
	}

	ids, revocations, signedIn := s.find(provider, who)
	for user, requests := range revocations {
		if err := s.allowEnd(provider, user, len(ids) > 0, signedIn); err != nil {
			return err
		}
		for _, r := range requests {
			r.Reason = reason
			if _, _, err := s.cfg.Revoke(ctx, "provider/"+provider, r); err != nil {
				return fmt.Errorf("end sessions for identity provider %s: %w", provider, err)
			}
		}
		if who.Session == "" {
			s.setEnded(ctx, term, user, s.cfg.Now())
		}
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	for _, id := range ids {
		s.known.drop(id) // Sweep deletes the record
	}
	return nil
}

// Users returns the subjects of a provider's signed-in users whose ID at the provider or email address is in
// names.
func (s *SignIns) Users(ctx context.Context, provider string, names ...string) ([]string, error) {
	if _, _, err := s.leading(); err != nil {
		return nil, err
	}
	if err := s.ensureLoaded(ctx); err != nil {
		return nil, err
	}

	s.mu.Lock()
	defer s.mu.Unlock()

	found := map[string]bool{}
	for _, name := range names {
		who := Who{Subject: provider + "/" + name, Email: name}
		for _, id := range s.known.lookup(provider, who) {
			if k := s.known.of[id]; k.provider() == provider && k.matchedBy(who) {
				found[k.subject] = true
			}
		}
	}
	return slices.Sorted(maps.Keys(found)), nil
}

// find returns the sign-ins that match who, the revocation requests for each user, and the provider's total
// number of sign-ins. A user identified by subject gets a revocation even without a known sign-in, because a
// sign-in may still be in transit to the leader.
func (s *SignIns) find(
	provider string, who Who,
) (ids []string, out map[string][]*iapmeshv1.RevokeRequest, signedIn int) {
	s.mu.Lock()
	defer s.mu.Unlock()

	out = map[string][]*iapmeshv1.RevokeRequest{}
	user := func(subject string) {
		out[subject] = []*iapmeshv1.RevokeRequest{{Value: subject,
			Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_USER}}
	}
	if who.Session == "" && who.Subject != "" {
		user(who.Subject)
	}

	for _, id := range s.known.lookup(provider, who) {
		k := s.known.of[id]
		if k.provider() != provider || !k.matchedBy(who) {
			continue
		}
		// Include the browser's earlier sessions, which may still have open connections and a different provider
		// session ID.
		for _, other := range s.known.ids(k.subject) {
			if other == id || s.known.sameBrowser(id, other) && s.known.of[other].since <= k.since {
				ids = append(ids, other)
			}
		}
	}

	slices.Sort(ids)
	ids = slices.Compact(ids)
	for _, id := range ids {
		if subject := s.known.of[id].subject; who.Session != "" {
			out[subject] = append(out[subject], &iapmeshv1.RevokeRequest{Value: id,
				Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_SESSION})
		} else {
			user(subject)
		}
	}

	return ids, out, s.known.count[provider]
}

// endLimitKey identifies one of the limits that allowEnd enforces.
type endLimitKey struct {
	provider string
	signedIn bool // whether the limit is for users with a known sign-in
}

// allowEnd limits the number of users whose sessions a provider may end within limitFor. Each user is counted
// once. It returns Exhausted if the limit is reached.
func (s *SignIns) allowEnd(provider, user string, known bool, signedIn int) error {
	now, key := s.cfg.Now(), endLimitKey{provider, known}
	s.mu.Lock()
	defer s.mu.Unlock()

	recent := s.ended[key]
	if recent == nil {
		recent = map[string]time.Time{}
		s.ended[key] = recent
	}
	maps.DeleteFunc(recent, func(_ string, at time.Time) bool { return now.Sub(at) >= limitFor })

	limit := maxUnknown
	if known {
		limit = max(minEnded, (signedIn+len(recent))/10)
	}

	if _, counted := recent[user]; counted {
		return nil
	}
	if len(recent) < limit {
		recent[user] = now
		return nil
	}

	if now.Sub(s.refused[provider]) >= limitFor {
		s.cfg.Logger.Warn("an identity provider is ending the sessions of too many users; refusing further "+
			"requests for now",
			"provider", provider, "ended", len(recent), "within", limitFor)
	}
	s.refused[provider] = now
	return fault.New(fault.Exhausted, "identity provider %s has ended the sessions of %d users within %s: "+
		"repeat this later", provider, len(recent), limitFor)
}

// Warnings returns the warnings about identity providers and their groups, for the status of the mesh.
func (s *SignIns) Warnings() []*iapmeshv1.Warning {
	out := append(s.groups.warnings(s.cfg.Views.Load()), s.misspeltWarnings()...)

	s.mu.Lock()
	defer s.mu.Unlock()
	add := func(provider, what string) {
		out = append(out, &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_IDENTITY_PROVIDER,
			Subject: provider, Text: "identity provider " + provider + " " + what})
	}

	now := s.cfg.Now()
	for provider := range s.queues {
		if problem := s.providerTrouble(provider); problem != "" {
			add(provider, problem)
		}
	}

	out = append(out, s.accountWarnings()...)

	for provider, at := range s.refused {
		if now.Sub(at) < limitFor {
			add(provider, "reported so many users as signed out or disabled that some reports were refused: if "+
				"this is a mistake, stop it at the provider. Otherwise, the provider may resend the reports, and "+
				"disabled accounts' sessions end within session.recheck; to end a user's sessions now, run "+
				"iapmesh revoke user")
			out[len(out)-1].Since = state.Stamp(at)
		}
	}
	return out
}
