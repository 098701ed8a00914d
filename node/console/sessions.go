package console

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/health"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/internal/adminsession"
	"github.com/iapmesh/iapmesh/node/internal/directory"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// option is one of a select element.
type option struct {
	Value, Text string
	Chosen      bool
}

// options makes them of pairs of a value and its text.
func options(chosen string, pairs ...string) []option {
	var out []option
	for pair := range slices.Chunk(pairs, 2) {
		out = append(out, option{pair[0], pair[1], pair[0] == chosen})
	}
	return out
}

// link is this page's address with other values for some parameters, given in pairs; empty removes one.
func (v *visit) link(pairs ...string) string {
	query := v.r.URL.Query()
	for pair := range slices.Chunk(append(pairs, loadedParameter, "", changeParameter, ""), 2) {
		query.Set(pair[0], pair[1])
	}
	maps.DeleteFunc(query, func(_ string, values []string) bool { return values[0] == "" })
	return strings.TrimSuffix(v.r.URL.EscapedPath()+"?"+query.Encode(), "?")
}

var _ directory.Indexed = (*visit)(nil)

// Directory returns the known users. All parts of a page share them.
func (v *visit) Directory(ctx context.Context) (*directory.Users, error) {
	if v.users == nil {
		v.users = sync.OnceValues(func() (*directory.Users, error) {
			ctx, cancel := context.WithTimeout(ctx, changeWithin) // etcd may not answer
			defer cancel()
			return directory.Load(ctx, v.cfg.SignIns)
		})
	}
	return v.users()
}

// LastSignIns completes directory.Lister, for package access.
func (v *visit) LastSignIns(ctx context.Context) ([]*iapmeshv1.SignIn, error) {
	return v.cfg.SignIns.LastSignIns(ctx)
}

// userCell names an account. Proxies report its e-mail address, and a stolen one may lie: so the id is shown,
// too.
func (v *visit) userCell(subject string) cell {
	known, err := v.Directory(v.r.Context())
	if err != nil {
		return cell{Text: subject} // the id is enough
	}

	for _, who := range known.Find(subject) {
		if who.Subject == subject && who.Email != "" {
			return cell{Text: who.Email, Small: subject}
		}
	}
	return cell{Text: subject}
}

func userLink(name string) string { return "/access/user?q=" + url.QueryEscape(name) }

// listSessions asks the leader, who knows the newest. This node answers if there is no leader, or if the
// leader has an older release and has ignored the filters.
func (v *visit) listSessions(req *iapmeshv1.ListSessionsRequest) (*iapmeshv1.ListSessionsResponse, error) {
	// Sign-ins are known to the second. One that is announced needlessly is better than one that is hidden.
	req.CountSince = timestamppb.New(cmp.Or(v.loaded(), v.cfg.Now()).Truncate(time.Second))

	resp, err := ask(v, iapmeshv1.NewSessionServiceClient, iapmeshv1.SessionServiceClient.ListSessions, req)
	if fault.Is(err, fault.Unavailable) || err == nil && resp.Counts == nil {
		ctx, cancel := context.WithTimeout(v.r.Context(), askWithin)
		defer cancel()
		return v.cfg.SignIns.ListSessions(ctx, req)
	}
	return resp, err
}

// searchSessions returns the page of sessions or consents that the address asks for. See pageOf.
func (v *visit) searchSessions(
	parameter string, consents bool,
) (*iapmeshv1.ListSessionsResponse, *pager, error) {
	query := v.r.URL.Query()
	valid := func(text string) string { return strings.ToValidUTF8(text, "\uFFFD") }
	req := &iapmeshv1.ListSessionsRequest{Consents: consents, Search: valid(strings.TrimSpace(query.Get("q"))),
		Region: valid(query.Get("region")), PageSize: rowsOnPage, Skip: uint32(v.skipped(parameter)),
		Name: v.userFilter()}
	resp, err := v.listSessions(req)
	if err != nil {
		return nil, nil, err
	}

	from, pages := v.pagerOf(parameter, int(resp.Total))
	if from != int(req.Skip) { // the list has become shorter
		req.Skip = uint32(from)
		resp, err = v.listSessions(req)
	}
	return resp, pages, err
}

type sessionsPage struct {
	Query, User       string
	Regions           []option
	More              cell
	Sessions, Blocked *table
	Consents          *table
	Needs             string
}

func (v *visit) sessions() (*screen, error) {
	resp, pages, err := v.searchSessions("skip", false)
	if err != nil {
		return nil, err
	}
	query := v.r.URL.Query()
	data := sessionsPage{Query: strings.TrimSpace(query.Get("q")), User: v.userFilter(),
		Blocked: v.blockedUsers(),
		Regions: options(query.Get("region"), "", "All regions"),
		Sessions: &table{Columns: []string{"User", "Signed in", "From", "Ends", ""}, Pages: pages,
			Empty: "No one is signed in. Users appear here as soon as they access an application."}}
	for _, region := range v.view.Keyring.Regions() {
		data.Regions = append(data.Regions, options(query.Get("region"), region, region)...)
	}
	all, users := int(resp.Counts.GetSessions()), int(resp.Counts.GetUsers())
	if all > 0 {
		data.Sessions.Empty = "No matching sessions. " + capital(count(all, "session")) + " " +
			agree(all, "was", "were") + " searched."
	}
	if data.Consents, err = v.consents(); err != nil {
		return nil, err
	}
	for _, s := range resp.Sessions {
		v.addSession(data.Sessions, s)
	}
	if fresh := resp.Counts.GetNewMatches(); fresh > 0 && !v.loaded().IsZero() {
		data.More = cell{Text: "Show " + count(fresh, "new session"), Link: v.link("skip", "")}
	}
	if !v.may(keyring.Operator) {
		data.Needs = v.needs(keyring.Operator, "end sessions and block users")
	}
	s := &screen{Section: "Sessions", Title: "Sessions", Live: true, Data: data, Command: "iapmesh get sessions",
		Heading: count(users, "user") + agree(users, " is", " are") + " signed in",
		Lead: fmt.Sprintf("%s in total. A session expires at most %s after sign-in.",
			capital(count(all, "session")),
			span(time.Duration(v.view.Config.Settings.Session.Max)))}
	if all > users {
		s.Lead += " Each browser, CLI login and step-up has its own session."
	}
	if data.User != "" {
		s.Heading = printable(v.userCell(data.User).Text) + " has " + count(all, "session")
		s.Command += " " + argument(data.User)
		data.Sessions.Empty, data.Blocked.Rows = "No matching sessions.", nil
	}
	return s, nil
}

func (v *visit) regionOf(nodeID string) string {
	if n := v.view.Keyring.Nodes[nodeID]; n != nil {
		return n.Region
	}
	return ""
}

// openIDClassPrefix begins OpenID's standard authentication classes, such as multi-factor.
const openIDClassPrefix = "http://schemas.openid.net/pape/policies/2007/06/"

// howSignedIn names the provider, the class and the device of a session.
func howSignedIn(s *iapmeshv1.SessionStatus) string {
	provider, _, _ := strings.Cut(s.Subject, "/")
	text := "with " + provider
	if len(s.Acr) > 0 {
		text += ", acr " + strings.ReplaceAll(strings.Join(s.Acr, " "), openIDClassPrefix, "")
	}
	if s.Device != nil {
		text += ", on " + access.DeviceName(s.Device)
	}
	return text
}

func (v *visit) addSession(t *table, s *iapmeshv1.SessionStatus) {
	now, name := v.cfg.Now(), cmp.Or(s.Email, s.Subject)
	user := cell{Text: name, Link: userLink(name), Small: "Session activity",
		SmallLink: "/audit?from=24h&q=" + url.QueryEscape(s.SessionId)}
	var end cell
	if v.may(keyring.Operator) {
		end.Action = &action{URL: v.link(), Do: "end", Value: s.SessionId, Class: dangerous, Text: "End session",
			Hidden: "of " + name + ", which began " + exactly(s.SignedInAt.AsTime(), now)}
	}
	if s.Subject == v.session.Subject && end.Action != nil {
		end.Action.Text = "End your session"
	}
	t.add(user, cell{Text: when(s.SignedInAt.AsTime(), now), Small: howSignedIn(s)},
		cell{Text: cmp.Or(s.SourceAddress, "unknown"), Small: v.regionOf(s.NodeId)},
		cell{Text: when(s.EndsAt.AsTime(), now)}, end)
}

func (v *visit) blockedUsers() *table {
	t := &table{ID: "blocked", Columns: []string{"Blocked user", "Since", "Reason", ""}}
	all := v.view.Keyring.Revocations[keyring.RevokeSubject]
	blocked := slices.DeleteFunc(slices.Sorted(maps.Keys(all)), func(s string) bool { return !all[s].Block })
	blocked, t.Pages = pageOf(v, "skip-blocked", blocked)
	for _, subject := range blocked {
		r := all[subject]
		user, lift := v.userCell(subject), cell{}
		if v.may(keyring.Operator) {
			lift.Action = &action{URL: "/sessions", Do: "unblock", Value: subject, Class: "quiet", Text: "Unblock",
				Hidden: user.Text}
		}
		for _, a := range r.Addresses.List() {
			user.Small = strings.TrimSpace(user.Small + " and the address " + a.Email)
		}
		t.add(user, cell{Text: when(r.At, v.cfg.Now()), Small: "by " + v.forPeople(r.By)},
			cell{Text: r.Reason}, lift)
	}
	return t
}

func (v *visit) revoke(req *iapmeshv1.RevokeRequest) (*iapmeshv1.RevokeResponse, error) {
	return ask(v, iapmeshv1.NewRevocationServiceClient, iapmeshv1.RevocationServiceClient.Revoke, req)
}

func (v *visit) endSession() (string, error) {
	var resp interface{ GetRollout() *iapmeshv1.Rollout }
	var err error
	switch value := v.r.PostFormValue("value"); v.r.PostFormValue("do") {
	case "end":
		resp, err = v.revoke(&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_SESSION,
			Value: value, Reason: "ended at the console"})
	case "end-membership":
		return v.endMembership()
	case "unblock":
		resp, err = ask(v, iapmeshv1.NewRevocationServiceClient, iapmeshv1.RevocationServiceClient.LiftRevocation,
			&iapmeshv1.LiftRevocationRequest{Kind: iapmeshv1.RevocationKind_REVOCATION_KIND_SUBJECT, Value: value})
		// A leader of 0.2 deletes the revocation, and so makes the sessions from before the block valid again.
		if err == nil && v.revocationIsGone(value) {
			resp, err = v.revoke(&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_USER,
				Value: value, Reason: "unblocked at the console: older sessions stay ended"})
		}
	default:
		return "", errNoSuchButton
	}
	return after(v.link(), resp.GetRollout()), err
}

// revocationIsGone reports whether the leader has no revocation of an account, or does not say.
func (v *visit) revocationIsGone(account string) bool {
	list, _ := ask(v, iapmeshv1.NewRevocationServiceClient, iapmeshv1.RevocationServiceClient.ListRevocations,
		&iapmeshv1.ListRevocationsRequest{}) // without an answer, it is revoked again
	return !slices.ContainsFunc(list.GetRevocations(),
		func(s *iapmeshv1.RevocationStatus) bool { return s.Revocation.Value == account })
}

// candidate is an account that may be the user's, and who says so.
type candidate struct{ subject, email, says string }

// has reports whether the account has this e-mail address or id.
func (c candidate) has(user string) bool {
	return user != "" && (c.subject == user || strings.EqualFold(c.email, user))
}

// candidates returns at least the accounts that have signed in lately as this user, or share an address with
// one of them. What control nodes have recorded of sign-ins at the console comes before what proxies have
// reported, which a stolen one may invent. complete is false if some of these records were not searched.
func (v *visit) candidates(user string) (accounts []candidate, complete bool, err error) {
	known, err := v.Directory(v.r.Context())
	if err != nil {
		return nil, false, err
	}

	now, all := v.cfg.Now(), map[string]candidate{}
	mesh, done := v.searcher(v.view, askWithin)
	defer done()
	found, err := mesh.Search(v.r.Context(), &iapmeshv1.QueryRequest{Kind: string(audit.KindAdmin),
		Decision: audit.Allow, From: timestamppb.New(now.Add(-adminsession.MaxLife)), Limit: 1000})
	if err == nil { // a block must not wait for an aggregator
		complete = isWhole(found) && len(found.Missing) == 0
		for _, r := range found.Records {
			all[r.Actor.Subject] = candidate{r.Actor.Subject, r.Actor.Email,
				"It signed in to the console " + on(r.Time, now)}
		}
	}

	for _, who := range known.Related(user, all[user].email) {
		if _, recorded := all[who.Subject]; !recorded {
			all[who.Subject] = candidate{who.Subject, who.Email,
				v.nodeName(who.NodeID) + " reports that it signed in " + on(who.SignedInAt(), now)}
		}
	}
	return slices.SortedFunc(maps.Values(all),
		func(a, b candidate) int { return cmp.Compare(a.subject, b.subject) }), complete, nil
}

// waysToBlock has one way for each account of a user: several can have the same e-mail address.
func (v *visit) waysToBlock() (*screen, error) {
	user := strings.TrimSpace(v.r.URL.Query().Get("user"))
	all, complete, err := v.candidates(user)
	if err != nil {
		return nil, err
	}
	accounts := slices.DeleteFunc(slices.Clone(all), func(c candidate) bool { return !c.has(user) })
	if len(accounts) == 0 && !complete {
		return nil, fault.New(fault.NotFound, "no account was found for %.80q, but some console sign-ins could "+
			"not be searched. Use the CLI: iapmesh revoke user --help", user)
	}
	if len(accounts) == 0 {
		return nil, fault.New(fault.NotFound, "no account for %.80q has signed in recently. Use the CLI to "+
			"search the entire audit log: iapmesh revoke user --help", user)
	}
	data := ways{URL: v.link(), Reason: v.reason(), Back: cell{Text: "Cancel", Link: "/sessions"}}
	if !v.may(keyring.Operator) {
		data.Needs = v.needs(keyring.Operator, "block users")
	}
	for _, c := range accounts {
		sessions, err := v.listSessions(&iapmeshv1.ListSessionsRequest{Name: c.subject})
		if err != nil {
			return nil, err
		}
		w := v.wayToBlock(c, sessions.Sessions)
		w.Effects = append(w.Effects, c.addressEffects(all)...)
		w.Effects = append(w.Effects, v.storedProfilesEffect())
		for _, w := range v.withApprovals(w, c) {
			if data.Needs != "" {
				w.Button = nil
			}
			data.Ways = append(data.Ways, w)
		}
	}
	name := printable(cmp.Or(accounts[0].email, user))
	return &screen{Section: "Sessions", Title: "Block " + name, Heading: "Block " + name + "?", Data: data,
		Lead:    "Nothing has been changed yet.",
		Command: "iapmesh revoke user --block --wait " + argument(accounts[0].subject)}, nil
}

func (v *visit) wayToBlock(c candidate, sessions []*iapmeshv1.SessionStatus) way {
	own := 0
	for _, s := range sessions {
		if s.Subject == c.subject {
			own++
		}
	}
	provider, _, _ := strings.Cut(c.subject, "/")
	w := way{Title: "The account " + printable(c.subject), For: c.says + ".",
		Button: &action{Do: c.subject, Class: final, Text: "Block the account, end " + count(own, "session")},
		Effects: []cell{{Text: "All of its sessions end immediately, in every region. Open " +
			"connections are closed."},
			{Text: "New sign-ins are refused until the account is unblocked."},
			{Text: "The account at " + printable(provider) + " is not affected. Block it there, too."}}}
	if own == 0 {
		w.Button.Text = "Block the account"
	}
	if c.subject == v.session.Subject {
		w.Button.Text = "Block your own account"
		w.Effects = append(w.Effects, cell{State: bad, Text: "This is your own account. You will also lose " +
			"access to the console."})
	}
	return w
}

// storedProfilesEffect lists the valid stored profiles, all of which outlive a block.
func (v *visit) storedProfilesEffect() cell {
	var valid []string
	for _, admin := range v.view.Keyring.Admins {
		if admin.Check(v.cfg.Now()) == nil {
			valid = append(valid, admin.Name+" ("+string(admin.Role)+")")
		}
	}
	slices.Sort(valid)

	const notEnded = "This block does not end any stored administrator profile."
	if len(valid) == 0 {
		return cell{Text: notEnded + " None is currently valid."}
	}
	return cell{State: warning, Text: notEnded + " These profiles remain valid: " + strings.Join(valid, ", ") +
		". An owner or operator profile can lift the block, so revoke any that the user has with " +
		"“iapmesh revoke admin”."}
}

// sharesAddressWith lists the other accounts that have the address of this one.
func (c candidate) sharesAddressWith(all []candidate) (others []string) {
	for _, other := range all {
		if other.subject != c.subject && other.has(c.email) {
			others = append(others, other.subject)
		}
	}
	return others
}

// addressEffects says what the block of the account means for its address.
func (c candidate) addressEffects(all []candidate) []cell {
	others := c.sharesAddressWith(all)
	if c.email == "" || len(others) > keyring.MaxSpared {
		return []cell{{Text: "The account has no verified email address of its own, so the user could sign in " +
			"again under a different ID."}}
	}
	effects := []cell{{Text: "New accounts at this provider with " + printable(c.email) + " are refused, too."}}
	if len(others) > 0 {
		effects = append(effects, cell{Text: "This block does not apply to " + printable(health.Some(others)) +
			", with the same email address."})
	}
	return effects
}

func (v *visit) block() (string, error) {
	account, andApproved := strings.CutPrefix(v.r.PostFormValue("do"), endApproved)
	req := &iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_USER, Value: account,
		Block: true, Reason: v.reason()}
	// The leader does not know those who use only the console. After an error, it adds what it knows.
	all, _, _ := v.candidates(account)
	for _, c := range all {
		if c.subject != req.Value {
			continue
		}
		if a := (keyring.BlockedAddress{Email: c.email, Spared: c.sharesAddressWith(all)}); a.Validate() == nil {
			req.Addresses = []*iapmeshv1.BlockedAddress{{Email: a.Email, Spared: a.Spared}}
		}
	}
	resp, err := v.revoke(req)
	if err != nil || !andApproved {
		return after("/sessions", resp.GetRollout()), err
	}
	last, err := v.endApprovedBy(account, resp.Rollout)
	if err != nil {
		return "", halfDone{"The account is blocked, but memberships that it approved are still in force.", err}
	}
	return after(requestsPath, last), nil
}
