package access

import (
	"cmp"
	"context"
	"encoding/hex"
	"fmt"
	"math"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/skew"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/policy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// requestOf reconstructs the request in a decision record, without its principal.
func requestOf(r *audit.Record) policy.Request {
	out := policy.Request{Anonymous: r.Actor.Subject == "", Method: r.Method, Host: r.Host, Path: r.Path,
		Region: r.Region, Now: r.Time, KeyringAge: viewAge(r), Operation: operationOf(r)}
	out.SourceIP, _ = netip.ParseAddr(r.SourceIP) // policies refuse a request with no IP
	if chain := r.Detail[diag.DetailForwardedFor]; chain != "" {
		out.Forwarding.XForwardedFor = []string{chain}
	}
	if host, port, ok := strings.Cut(r.Host, ":"); ok && r.Method == http.MethodConnect {
		out.Host, out.Path = host, resource.TunnelPrefix+port
	}
	return out
}

// asRecorded returns who with the ACR and the device from a decision record. These can differ from the user's
// sign-in; for example, an MCP client's token may lack the device.
func asRecorded(who identity.Identity, r *audit.Record) identity.Identity {
	who.ACR, who.Device = nil, nil
	who.ReadSignInDetail(r.Detail)
	return who
}

// viewAge returns the view age in a record. It is negative if the node did not know the age.
func viewAge(r *audit.Record) time.Duration {
	return time.Duration(max(-1, min(r.ViewAgeMS, math.MaxInt64/int64(time.Millisecond)))) * time.Millisecond
}

// user holds what is known about the sender of a request.
type user struct {
	identity.Identity
	noGroups, noSignIn bool // true if the groups or the sign-in details were not recorded
	signedIn, checked  time.Time
	// others is a count of the omitted groups, as "…+N", if Groups holds only the groups that policies name.
	others string
}

func (u *user) groupsText() string {
	switch {
	case u.noGroups:
		return "not recorded"
	case u.GroupsUnknown:
		return "unknown: the identity provider did not report them"
	case u.others != "":
		return GroupsText(slices.Concat(u.Groups, u.Temporary, []string{u.others}))
	}
	return GroupsText(slices.Concat(u.Groups, u.Temporary))
}

func (u *user) signInText() string {
	if u.signedIn.IsZero() {
		return ""
	}
	text := "at " + phrase.Time(u.signedIn) + " with the provider " + u.Provider()
	if len(u.AMR) > 0 {
		text += ", by " + methodsText(u.AMR)
	}
	if u.checked.Sub(u.signedIn) > time.Second {
		text += "; groups as of " + phrase.Time(u.checked)
	}
	return text
}

// methodsText describes authentication methods (RFC 8176) in words. It includes their codes, because rules
// use the codes.
func methodsText(amr []string) string {
	words := map[string]string{"pwd": "password", "otp": "one-time password", "mfa": "multiple factors",
		"hwk": "hardware key", "swk": "software key", "sms": "text message", "sc": "smart card", "pin": "PIN",
		"fpt": "fingerprint", "face": "face recognition"}
	all := slices.Clone(amr)
	for i, code := range all {
		if word := words[code]; word != "" {
			all[i] = word + " (" + code + ")"
		}
	}
	return strings.Join(all, " and ")
}

// lacks describes information that the policies need but that was not recorded. It returns "" if nothing is
// missing.
func (u *user) lacks(checks []policy.Check) string {
	for _, check := range checks {
		for _, c := range check.Conditions {
			if u.noGroups && slices.Contains(c.About, policy.AboutGroups) {
				return "which groups the user was in"
			}
			if u.noSignIn && slices.Contains(c.About, policy.AboutSignIn) {
				return "how the user signed in"
			}
		}
	}
	return ""
}

// maxGroupsOfRefusal is the maximum number of groups in the record of a refused request (see node/proxy).
const maxGroupsOfRefusal = 32

// groupsOfSession returns the leader's audit records of the user's groups during the session.
func (x *explainer) groupsOfSession(ctx context.Context) []Record {
	who := x.Record.Actor
	if who.SessionID == "" {
		return nil
	}

	found, err := x.mesh.Search(ctx, &iapmeshv1.QueryRequest{Kind: string(audit.KindGroups), User: who.Subject,
		SessionId: who.SessionID, Limit: maxOfRequest})
	if err != nil {
		x.note("The user's groups at that time could not be read: %v.", err)
		return nil
	}

	records := slices.DeleteFunc(found.Records, func(g Record) bool {
		return g.Actor.SessionID != who.SessionID || g.Actor.Subject != who.Subject
	})
	if len(records) == 0 || found.Matches > maxOfRequest {
		return nil
	}

	// After a session has ended, a compromised proxy can forge a sign-in with the same ID. Trust only the
	// records for the node of the first sign-in.
	signedInAt := records[0].Actor.MintingNode
	if x.current.suspect(signedInAt) {
		x.note("The user signed in at %s, which is now revoked or quarantined. If that node was compromised, "+
			"the groups may be forged.", x.nodeName(signedInAt))
	}
	return slices.DeleteFunc(records, func(g Record) bool { return g.Actor.MintingNode != signedInAt })
}

// whoWas returns the possible identities of the request's user, most likely first. There can be several if
// the user's groups had just changed, because each host has its own token, which keeps the old groups until
// it is renewed.
func (x *explainer) whoWas(ctx context.Context) (out []*user) {
	r := &x.Record.Record
	who := r.Actor
	own := &user{Identity: identity.Identity{Subject: who.Subject, Email: who.Email}}
	if who.Subject == "" || own.Provider() == identity.ServiceProvider {
		return []*user{own}
	}

	records := x.groupsOfSession(ctx)
	slices.SortStableFunc(records, func(a, b Record) int { return b.Actor.CheckedAt.Compare(a.Actor.CheckedAt) })
	for _, g := range records {
		at := g.Actor.CheckedAt.Truncate(time.Second) // tokens have one-second precision
		if at.After(cmp.Or(who.CheckedAt, r.Time)) && at.After(g.Actor.SignedInAt) {
			continue
		}
		recorded := policy.AssumeCurrentGroups(signins.IdentityIn(&g.Record))
		out = append(out, &user{Identity: recorded, signedIn: g.Actor.SignedInAt, checked: at})
		if !who.CheckedAt.IsZero() || r.Time.Sub(at) > resource.MaxTokenLife+keyring.Skew {
			break
		}
	}
	if len(out) > 0 {
		return out
	}

	own.Groups, own.signedIn, own.checked = who.Groups, who.SignedInAt, who.CheckedAt
	if last := len(own.Groups) - 1; last >= 0 && strings.HasPrefix(own.Groups[last], "…+") {
		own.Groups, own.others = own.Groups[:last], own.Groups[last]
	}
	own.GroupsUnknown = audit.Complete(r).Detail[diag.DetailGroupsUnknown] != ""
	own.noGroups = who.SignedInAt.IsZero() || len(own.Groups) >= maxGroupsOfRefusal && own.others != ""
	own.noSignIn = true
	return []*user{own}
}

// decideAs evaluates a request on behalf of a user or a service. A service gets its groups from the
// configuration.
func (a *evaluator) decideAs(r policy.Request, who identity.Identity) verdict {
	r.Principal = who
	if a.invented {
		r.Principal = withDefaults(who)
	}
	if name, service := strings.CutPrefix(who.Subject, identity.ServiceProvider+"/"); service {
		var err error
		if r.Principal, err = a.config.Policy.Service(name); err != nil {
			return verdict{Decision: policy.Decision{Reason: "there is no service " + short(name)},
				route: a.config.Match(r.Host, r.Path)}
		}
		if a.keyless[name] && a.config.Services[name].HasOnlyAdminTokens() {
			why := "all token rules of service " + short(name) + " are admin_only"
			return verdict{Decision: policy.Decision{Reason: why}, route: a.config.Match(r.Host, r.Path)}
		}
	}
	return a.decide(r)
}

func nobodyBlocked(_, _ string) bool { return false }

// decideAgain re-evaluates the recorded request, and fills in Again, Today and Rules.
func (x *explainer) decideAgain(ctx context.Context) error {
	switch x.Cause {
	case ByPolicy, BySpelling, ByStaleView, ByOtherProvider:
	case ByForgery:
		x.Again = Answer{Unknown, "A forged record is not re-evaluated."}
		x.Today = Answer{Result: Unknown}
		return nil
	default:
		x.Again = Answer{NoPolicy, "No policy was involved in this response, so there is nothing to re-evaluate."}
		x.Today = Answer{Result: NoPolicy}
		if x.Record.Decision == "" {
			x.Again = Answer{Unknown, "The request cannot be re-evaluated without that record."}
			x.Today.Result = Unknown
		}
		return nil
	}

	candidates := x.whoWas(ctx)
	for _, u := range candidates {
		u.Identity = asRecorded(u.Identity, &x.Record.Record)
		u.Temporary = temporaryIn(&x.Record.Record)
	}
	x.user = candidates[0]

	config, err := x.configurationThen(ctx)
	switch {
	case fault.Is(err, fault.NotFound), fault.Is(err, fault.Invalid):
		x.Again = Answer{Unknown, fmt.Sprintf("The request cannot be re-evaluated: %v.", err)}
	case err != nil:
		return err
	default:
		x.decideThen(&evaluator{config: config, blocked: nobodyBlocked}, candidates)
	}
	return x.decideToday(ctx)
}

// configurationThen loads the configuration that the record refers to.
func (x *explainer) configurationThen(ctx context.Context) (*resource.Configuration, error) {
	r := &x.Record.Record
	digest, err := hex.DecodeString(r.Manifest)
	if err != nil || len(digest) != len(x.current.config.Digest) {
		return nil, fault.New(fault.Invalid, "the record does not refer to a configuration")
	}

	req := &iapmeshv1.GetResourcesRequest{ManifestDigest: digest, At: state.Stamp(r.Time)}
	resp, err := iapmeshv1.NewConfigServiceClient(x.mesh.API).GetResources(ctx, req)
	if err != nil {
		return nil, fault.FromStatus(err)
	}

	from, until := state.Time(resp.Manifest.GetAt()), state.Time(resp.ReplacedAt)
	x.since = ", in force since " + phrase.Time(from)
	if !until.IsZero() {
		x.since = ", in force from " + phrase.Time(from) + " to " + phrase.Time(until)
	}

	// Flag a record whose configuration was not in force at the time, because a malicious node could name any
	// configuration. Allow for the view age that the node recorded, since an honest node can be behind.
	if age := viewAge(r); from.After(r.Time.Add(keyring.Skew)) ||
		!until.IsZero() && age >= 0 && until.Before(r.Time.Add(-age).Add(-keyring.Skew)) {
		x.note("The record refers to a configuration that was not in force at that time. Either the clock on %s "+
			"was wrong or the record is forged.", x.nodeName(r.Node))
	}

	past := decode(resp)
	config, err := past.Compile(x.current.config, x.current.regions)
	if gaps := past.Gaps.Affecting(requestOf(r).Host); len(gaps) > 0 {
		return nil, fault.New(fault.Invalid, "%s", gaps)
	}
	return config, err
}

// decideThen evaluates the request with the policies and groups from the time of the record.
func (x *explainer) decideThen(a *evaluator, candidates []*user) {
	r := &x.Record.Record
	decide := func(u *user) verdict {
		v := a.decideRecorded(r, requestOf(r), u.Identity)
		// The record stores the view age in whole milliseconds.
		age := viewAge(r)
		if v.Allow && (v.route.RefusesAge(age) || x.Cause == ByStaleView && v.route.RefusesAge(age+1)) {
			v.Allow = false
			v.Reason = "the policies allow it, but the route requires a view no older than " +
				v.route.StalenessLimit().String()
		}
		return v
	}

	v := decide(x.user)
	for _, u := range candidates {
		if other := decide(u); other.Allow == x.Allowed && slices.Equal(other.Policies, r.Policies) {
			x.user, v = u, other
			break
		}
	}
	if x.user.Provider() == identity.ServiceProvider {
		x.user.Groups = v.request.Principal.Groups
	}

	rules, checks, why := a.rules(&v, x.user)
	if missing := x.user.lacks(checks); missing != "" {
		x.Again = Answer{Unknown, "The request cannot be re-evaluated: the audit log does not say " + missing + "."}
		return
	}
	x.Rules = rules

	const prefix = "Re-evaluated with the policies and groups from that time"
	if v.Allow != x.Allowed {
		x.Again = Answer{Different, fmt.Sprintf("%s, the request is %s: %s. The record says that it was %s.",
			prefix,
			answerText(v.Allow), why, answerText(x.Allowed))}
		x.Advice = []string{"The record may be forged, or " + x.nodeName(r.Node) + " ran a different version. " +
			"Compare the node's other records: iapmesh query audit --node " + shell.Quote(x.nodeName(r.Node))}
		if !x.Allowed {
			x.note("Records written by 0.2 contain only one path. A request can also be refused because of its " +
				"copy or move destination, or because an encoded path has another interpretation.")
		}
		return
	}

	x.Again = Answer{Same, prefix + ", the request gets the same decision."}
	if x.Cause != ByPolicy {
		return
	}
	x.headline(why)
	if !slices.Equal(v.Policies, r.Policies) {
		x.note("The record lists different policies: %s.", short(cmp.Or(strings.Join(r.Policies, ", "), "none")))
	}
	if !v.Allow && v.route != nil && !v.request.Anonymous {
		x.Advice = a.advice(&v, checks)
	}
}

func answerText(allowed bool) string {
	if allowed {
		return "allowed"
	}
	return "refused"
}

// entryRegion returns the region in which a recorded request entered the mesh.
func (p *meshInfo) entryRegion(r *audit.Record) string {
	if from := r.Detail["from_node"]; from != "" {
		for _, n := range p.nodes {
			if n.Node.Name == from {
				return n.Node.Region
			}
		}
	}
	return r.Region
}

// decideToday evaluates the request as if it arrived now, in each region that it would pass through.
func (x *explainer) decideToday(ctx context.Context) error {
	r := requestOf(&x.Record.Record)
	if gaps := x.current.decoded.Gaps.Affecting(r.Host); len(gaps) > 0 {
		x.Today = Answer{Unknown, fmt.Sprintf("The current decision is unknown: %s. %s", gaps, skew.Advice)}
		return nil
	}

	r.Now, r.KeyringAge, r.Region = x.mesh.now(), 0, x.current.entryRegion(&x.Record.Record)
	u, blocked, source, subject := x.user, false, "", x.Record.Actor.Subject
	if u.Provider() == identity.ServiceProvider {
		var err error
		if blocked, err = x.mesh.blocked(ctx, &u.Identity); err != nil {
			return err
		}
	} else if !r.Anonymous {
		known, err := x.mesh.users(ctx, subject)
		// Invalid means that the subject looks misspelled.
		if err != nil && !fault.Is(err, fault.NotFound) && !fault.Is(err, fault.Invalid) {
			return err
		}
		i := slices.IndexFunc(known, func(u *iapmeshv1.AccessUser) bool { return u.Subject == subject })
		if i >= 0 {
			u, blocked = &user{Identity: identityOf(known[i])}, known[i].Blocked
			source = endedText(known[i])
		} else if blocked, err = x.mesh.blocked(ctx, &u.Identity); err != nil {
			return err
		} else {
			source = " No newer sign-in is known, so this uses the groups from that time."
			stripped := *u
			stripped.Temporary, u = nil, &stripped
		}
	}

	a := &evaluator{config: x.current.config, blocked: func(_, _ string) bool { return blocked },
		hasProxy: x.current.hasProxy}
	if name, ok := strings.CutPrefix(subject, identity.ServiceProvider+"/"); ok {
		a.keyless = map[string]bool{name: x.Record.Actor.MintingProvisioningKey == ""}
	}
	v := a.decideRecorded(&x.Record.Record, r, u.Identity)
	_, checks, why := a.rules(&v, u)
	if u.others != "" && x.Record.Manifest != hex.EncodeToString(x.current.resources.ManifestDigest) {
		// Only the groups that the old policies named were recorded, and the current policies may name other
		// groups.
		u = &user{noGroups: true}
	}

	switch missing := u.lacks(checks); {
	case missing != "" && !v.request.Anonymous:
		x.Today = Answer{Unknown, "The current decision is unknown: the mesh has no sign-in on record " +
			"for this user."}
	case v.Allow == x.Allowed && !v.Allow:
		x.Today = Answer{Same, "It would still be refused now: " + why + "." + source}
	case v.Allow == x.Allowed:
		x.Today = Answer{Same, "It would still be allowed now: " + why + "." + source}
	default:
		x.Today = Answer{Different, "Now it would be " + answerText(v.Allow) + ": " + why + "." + source}
	}

	if x.Today.Result == Different && x.Cause == ByPolicy && x.Again.Result == Same {
		x.Advice = nil // the problem has already been fixed
	}
	return nil
}

func (m *Mesh) blocked(ctx context.Context, who *identity.Identity) (bool, error) {
	resp, err := iapmeshv1.NewRevocationServiceClient(m.API).ListRevocations(ctx,
		new(iapmeshv1.ListRevocationsRequest))
	return slices.ContainsFunc(resp.GetRevocations(), func(r *iapmeshv1.RevocationStatus) bool {
		return r.Revocation.GetBlock() && state.RevocationOf(r.Revocation, revision.Revision{}).Refuses(who)
	}), fault.FromStatus(err)
}
