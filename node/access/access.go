// Package access reports who can access which routes, and why access is denied. It evaluates requests with
// policy.Set in the same way as a proxy does.
//
// [Server] runs on control nodes and answers queries about the users whose last sign-ins those nodes store.
// [Mesh] serves the CLI and the console, so that both show the same results in the same words. It uses the
// admin API to explain a recorded request, preview who gains or loses access through a change, list routes
// and search the audit log.
//
// The package never guesses: each result includes the conditions that it depends on, and unknown users are
// not counted as users without access. An audit record is treated only as a claim by its node. Results
// contain strings chosen by users and nodes, so callers must escape them for display. The package is
// read-only, and leaves authorization to its callers.
package access

import (
	"cmp"
	"context"
	"fmt"
	"iter"
	"net/http"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/node/signin/directory"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/policy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	usersReturned    = 1000
	maxUsersReturned = 10_000
	// A compromised proxy can invent users. These limits keep a response from becoming too large to send.
	maxAccounts   = 100     // per email address
	maxUsersBytes = 8 << 20 // per response
)

// Config configures a Server. All fields are required.
type Config struct {
	Views  interface{ Load() *state.View }
	Users  users
	Region string // this node's region
	Now    func() time.Time
}

// users indexes the last sign-in of each user. It is implemented by signins.SignIns.
type users interface {
	Directory(ctx context.Context) (*directory.Users, error)
}

// Server implements AccessService.
type Server struct {
	iapmeshv1.UnimplementedAccessServiceServer
	cfg Config
}

// New returns a Server.
func New(cfg Config) *Server { return &Server{cfg: cfg} }

// ListAccess implements AccessService.
func (s *Server) ListAccess(
	ctx context.Context, req *iapmeshv1.ListAccessRequest,
) (*iapmeshv1.ListAccessResponse, error) {
	view := s.cfg.Views.Load()
	if view == nil {
		return nil, fault.New(fault.Unavailable, "this node has no view of the mesh yet")
	}

	p, err := newPage(req)
	if err != nil {
		return nil, err
	}

	routes := view.Config.Routes
	if req.Route != "" {
		route := view.Config.Route(req.Route)
		if route == nil {
			all := make([]string, len(routes))
			for i, r := range routes {
				all[i] = r.Name
			}
			return nil, fault.About(fault.New(fault.NotFound, "there is no route %.80q%s", req.Route,
				names.Suggest(req.Route, all)), diag.Route.Ref(req.Route))
		}
		routes = []*resource.Route{route}
	}

	now := s.cfg.Now()
	a := evaluatorOf(view, now)
	a.region = s.cfg.Region
	out := &iapmeshv1.ListAccessResponse{At: state.Stamp(now), Since: state.Stamp(now.Add(-signins.KnownFor))}

	known, err := s.cfg.Users.Directory(ctx)
	// A query about groups works without the known users, which only help to detect typos.
	if len(req.Groups) > 0 {
		known = cmp.Or(known, directory.UsersOf(nil))
		if out.Warnings, err = reviewNames(view.Config, req, known); err != nil {
			return nil, err
		}
		who, err := member(req.User, withRequesters(view.Config, req.Groups))
		if err != nil {
			return nil, err
		}
		a.invented = true
		out.Warnings = append(out.Warnings, a.voidMemberships(who)...)
		return a.ofUsers(out, []*iapmeshv1.SignIn{who}, routes), nil
	}
	if name, ok := strings.CutPrefix(req.User, identity.ServiceProvider+"/"); ok && !req.OnlyUsers {
		service, err := view.Config.Policy.Service(name)
		if err != nil {
			return nil, err
		}
		return a.ofUsers(out, []*iapmeshv1.SignIn{{Identity: signins.IdentityProto(service)}}, routes), nil
	}
	if err != nil {
		return nil, err
	}

	var found []*directory.Entry
	if req.User != "" {
		found = known.Find(req.User)
		if len(found) == 0 {
			similar := namesLike(view.Config, known, req.User)
			return nil, cmp.Or(otherAccount(req, similar), onlyClaimed(known, req.User),
				unknownUser(view.Config, req.User, similar))
		}
	} else if req.UnverifiedEmail != "" {
		found = known.Claiming(req.UnverifiedEmail)
	}

	switch {
	case req.OnlyUsers && req.User == "" && req.UnverifiedEmail == "":
		if p.cursors.Counted <= 0 {
			p.cursors.Counted = len(known.All())
		}
		a.onlyUsers(out, known.After(p.cursors.Users), p)
		out.Counted = uint64(p.cursors.Counted)
	case req.OnlyUsers:
		slices.SortFunc(found, func(x, y *directory.Entry) int { return x.Position().Compare(y.Position()) })
		a.onlyUsers(out, slices.Values(found), p)
		out.Counted = uint64(len(found))
	case req.User != "":
		return a.ofAccounts(out, found, routes), nil
	case req.Route == "":
		return nil, fault.New(fault.Invalid, "specify a user, groups or a route")
	default:
		a.ofRoute(out, known, routes[0], p)
	}
	out.NextPageToken, out.Paged = p.nextToken(), req.PageToken != ""
	return out, nil
}

// member returns a synthetic sign-in for a user in the given groups, who may never have signed in.
func member(user string, groups []string) (*iapmeshv1.SignIn, error) {
	who := identity.Identity{Subject: identity.ProviderOf(groups) + "/?", Groups: sorted(groups)}
	if strings.Contains(user, "@") && !strings.Contains(user, "/") {
		who.Email = user
	} else if user != "" {
		who.Subject = user
	}
	if err := who.AsMember().Validate(); err != nil {
		return nil, err
	}
	return &iapmeshv1.SignIn{Identity: signins.IdentityProto(who)}, nil
}

func sorted(in []string) []string {
	out := slices.Clone(in)
	slices.Sort(out)
	return slices.Compact(out)
}

// evaluator evaluates access against one configuration for the duration of one query.
type evaluator struct {
	config  *resource.Configuration
	blocked func(subject, email string) bool
	now     time.Time
	region  string
	// hasProxy reports whether a region has a proxy, which would evaluate the request again. If nil, only one
	// proxy's decision is considered.
	hasProxy func(region string) bool
	view     *state.View // source of memberships; nil if the identities include them
	// invented is true if the query is about a synthetic user, whose email address is unknown.
	invented bool
	accounts map[*resource.Route][]string // cache for accountsOf
	answers  map[[2]string]policy.Access  // caches the results of evaluator.answer
	// canceled reports whether the caller has stopped waiting for the result. It may be nil.
	canceled func() bool
	// keyless holds the names of the Services that are known to call without a service key.
	keyless map[string]bool
}

// evaluatorOf returns an evaluator for a control node's view.
func evaluatorOf(view *state.View, now time.Time) *evaluator {
	return &evaluator{config: view.Config, now: now, hasProxy: view.HasProxy, view: view,
		blocked: func(subject, email string) bool {
			return view.Keyring.BlockOf(&identity.Identity{Subject: subject, Email: email}) != nil
		}}
}

// withDefaults completes the identity of a synthetic user with a placeholder email address. Most real users
// have an address, and without one, every deny rule that lists addresses or domains would apply.
func withDefaults(who identity.Identity) identity.Identity {
	who.Email = cmp.Or(who.Email, "anybody@example.invalid")
	return who.AsMember()
}

// acrossRegions evaluates a request to a route, including the second evaluation by a proxy in another region.
func (a *evaluator) acrossRegions(route *resource.Route, r policy.Request) policy.Decision {
	return target.Decide(a.config, route, r, a.hasProxy)
}

// onlyUsers adds one page of users to out without evaluating their access.
func (a *evaluator) onlyUsers(out *iapmeshv1.ListAccessResponse, users iter.Seq[*directory.Entry], p *page) {
	for e := range users {
		if last := p.accept(&p.cursors.Users, len(out.Users), e); last != nil {
			out.Users = append(out.Users, a.user(last))
		}
		if p.more {
			return
		}
	}
}

// ofAccounts is like ofUsers for the accounts that match one name. It adds a warning if it omits some
// accounts.
func (a *evaluator) ofAccounts(
	out *iapmeshv1.ListAccessResponse, accounts []*directory.Entry, routes []*resource.Route,
) *iapmeshv1.ListAccessResponse {
	if len(accounts) > maxAccounts {
		out.Warnings = append(out.Warnings, fmt.Sprintf("only %d of the %d accounts with this email address are "+
			"shown: specify an account instead", maxAccounts, len(accounts)))
		accounts = accounts[:maxAccounts]
	}

	var who []*iapmeshv1.SignIn
	for _, e := range accounts {
		who = append(who, e.SignIn())
	}
	return a.ofUsers(out, who, routes)
}

// ofUsers adds each user's access to each route to out. The routes that a user can access come first.
func (a *evaluator) ofUsers(
	out *iapmeshv1.ListAccessResponse, who []*iapmeshv1.SignIn, routes []*resource.Route,
) *iapmeshv1.ListAccessResponse {
	for _, last := range who {
		var rows []*iapmeshv1.Access
		for _, route := range routes {
			rows = append(rows, a.access(route, last))
		}
		slices.SortStableFunc(rows, func(x, y *iapmeshv1.Access) int { return cmp.Compare(x.Answer, y.Answer) })
		out.Users, out.Access = append(out.Users, a.user(last)), append(out.Access, rows...)
	}
	return out
}

// answer returns the result of accessFor, cached for all users who have the same access to the route.
func (a *evaluator) answer(route *resource.Route, r *policy.Request) policy.Access {
	key := [2]string{route.Name}
	if !r.Anonymous {
		key[1] = a.sameAccess(route.Name, &r.Principal)
	}
	if a.answers == nil {
		a.answers = map[[2]string]policy.Access{}
	}
	answer, have := a.answers[key]
	if !have {
		answer = a.accessFor(route, r)
		a.answers[key] = answer
	}
	return answer
}

// sameAccess returns a key that is equal for users who have the same access to a route. refine must consider
// every attribute that sameAccess reads.
func (a *evaluator) sameAccess(route string, who *identity.Identity) string {
	own := ""
	switch r := a.config.Route(route); {
	case r == nil:
	case r.SendsUsername():
		own = a.config.LacksUsername(r, who)
	case r.HasPersonalAccounts():
		if own, _ = r.OwnAccount(who); own != "" && !a.config.Policy.ReadsRealNames(route) {
			own = policy.OwnAccount
		} else if own == "" && strings.HasSuffix(who.Subject, "/?") { // synthetic, may have an account
			own = who.Email
		}
	}
	return own + "\n" + strconv.FormatBool(who.Email == "") + a.config.Policy.SameAccess(route, who)
}

// access returns the response row that describes a user's access to a route.
func (a *evaluator) access(route *resource.Route, last *iapmeshv1.SignIn) *iapmeshv1.Access {
	return a.row(route, last, a.answer(route, a.request(route, last)))
}

func (a *evaluator) row(
	route *resource.Route, last *iapmeshv1.SignIn, answer policy.Access,
) *iapmeshv1.Access {
	r := a.request(route, last)
	answer = withoutOwnAccount(route, *r, answer)
	answer.Allow = withEnds(answer.Allow, a.memberships(&r.Principal))
	needsSignIn := last.ProviderEndedAt != nil && !r.Anonymous
	if needsSignIn {
		answer.Allow = withSignIn(answer.Allow)
	}
	out := &iapmeshv1.Access{Route: route.Name, Subject: last.Identity.Subject, Reason: answer.Reason,
		Answer: iapmeshv1.AccessAnswer_ACCESS_ANSWER_DEPENDS,
		Terms:  terms(slices.Concat(answer.Allow, answer.Deny)),
		Now:    a.opensNow(*r, last)}
	for _, t := range out.Terms {
		t.NeedsSignIn = needsSignIn && !t.Deny && !t.Anyone
	}

	switch {
	case len(answer.Allow) == 0:
		out.Answer = iapmeshv1.AccessAnswer_ACCESS_ANSWER_NO
		out.Reason = cmp.Or(a.whyAnon(route, last.Identity.Subject, last.Identity.Email), out.Reason)
		out.Reason += a.offers(route, *r).text()
	case answer.Always():
		out.Answer = iapmeshv1.AccessAnswer_ACCESS_ANSWER_YES
	}
	return out
}

// opensNow is like opensSomewhere, but treats the user as anonymous if the identity provider has ended their
// sign-in.
func (a *evaluator) opensNow(r policy.Request, last *iapmeshv1.SignIn) bool {
	if last.ProviderEndedAt != nil {
		r.Principal, r.Anonymous = identity.Identity{}, true
	}
	return a.opensSomewhere(r)
}

// afterSignIn is the access condition shown for a user whose identity provider has ended their sign-in.
const afterSignIn = "after a new sign-in"

// withSignIn adds the afterSignIn condition to each term that does not apply to anonymous users.
func withSignIn(allow []policy.Term) []policy.Term {
	allow = slices.Clone(allow)
	for i, t := range allow {
		if !t.Anyone {
			allow[i].When = append(slices.Clone(t.When), afterSignIn)
		}
	}
	return allow
}

// whyAnon explains why a route treats a signed-in user as anonymous. It returns "" if the route accepts the
// user's sign-in.
func (a *evaluator) whyAnon(route *resource.Route, subject, email string) string {
	provider, _, _ := strings.Cut(subject, "/")
	switch {
	case a.blocked(subject, email):
		return "an administrator has blocked this user"
	case route.Takes(provider):
		return ""
	case len(route.IdentityProviders) == 0:
		return "this route does not accept sign-ins"
	}
	return "this route requires a sign-in with " + strings.Join(route.IdentityProviders, " or ")
}

// request returns a GET request for a route's first page, sent now from the address and region where the user
// last signed in.
func (a *evaluator) request(route *resource.Route, last *iapmeshv1.SignIn) *policy.Request {
	r := &policy.Request{Route: route.Name, Method: http.MethodGet, Now: a.now, Region: a.region,
		Host: route.Example(route.Hosts[0]), Path: "/" + strings.Trim(route.Path, "/")}
	if port := route.TCPPort(); port != "" {
		r.Method, r.Path = http.MethodConnect, resource.TunnelPrefix+port
	}

	for _, u := range route.Upstreams {
		r.Region = cmp.Or(u.Region, r.Region)
	}
	if a.view != nil && a.view.Keyring.Node(last.NodeId) != nil { // the node may have left weeks ago
		r.Region = a.view.Keyring.Node(last.NodeId).Region
	}

	var err error
	if r.SourceIP, err = netip.ParseAddr(last.SourceAddress); err != nil {
		r.SourceIP = netip.AddrFrom4([4]byte{192, 0, 2, 1}) // reserved for documentation (RFC 5737)
	}

	r.Anonymous = a.whyAnon(route, last.Identity.Subject, last.Identity.Email) != ""
	if !r.Anonymous {
		r.Principal = a.identity(last)
	}
	return r
}

// verdict is the result of evaluating a request against a configuration.
type verdict struct {
	policy.Decision
	route   *resource.Route // nil if no route matches
	request policy.Request  // as passed to the policies
}

// decide evaluates a request as a proxy does, starting with route matching. It skips the view age check and
// all checks that depend on headers.
func (a *evaluator) decide(r policy.Request) verdict {
	v := verdict{route: a.config.Match(r.Host, r.Path)}
	if v.route == nil {
		v.Reason = noRoute
		return v
	}

	r.Route, r.Operation = v.route.Name, v.route.Operations().Of(r.Operation)
	if v.route.Kubernetes != nil {
		r.Method = resource.KubernetesMethod(r.Method, r.Path)
	}

	why := notSignedIn
	if !r.Anonymous {
		why = a.whyAnon(v.route, r.Principal.Subject, r.Principal.Email)
	}
	if why != "" {
		r.Principal, r.Anonymous = identity.Identity{}, true
	}

	r.Operation = v.route.OperationOf(&r)
	v.request, v.Decision = r, a.acrossRegions(v.route, r)
	if !v.Allow && !v.OtherRoute {
		v.Reason = cmp.Or(why, v.Reason)
	}
	return v
}

const (
	noRoute     = "no route matches this address"
	notSignedIn = "not signed in"
)

// accessFor returns the conditions under which requests like r are allowed on a route.
func (a *evaluator) accessFor(route *resource.Route, r *policy.Request) policy.Access {
	return a.accessAs(route, r, a.distinctAccounts(route, r))
}

// accessAs is like accessFor, but considers only the given accounts.
func (a *evaluator) accessAs(route *resource.Route, r *policy.Request, accounts []string) policy.Access {
	reaches := func(c *policy.Request) bool {
		return (route.TCPPort() == "" || c.Method == r.Method) && a.config.Match(c.Host, c.Path) == route &&
			c.Operation.Account == "" && (a.canceled == nil || !a.canceled()) // withAnyAccount tries the accounts
	}
	return a.config.Policy.AccessBy(r, reaches, func(c *policy.Request) policy.Decision {
		return a.withAnyAccount(route, *c, accounts)
	})
}

func (a *evaluator) user(last *iapmeshv1.SignIn) *iapmeshv1.AccessUser {
	who := last.Identity
	provider, _, _ := strings.Cut(who.Subject, "/")
	out := &iapmeshv1.AccessUser{
		Subject: who.Subject, Email: who.Email, Name: who.Name, Amr: who.Amr, UnverifiedEmail: who.UnverifiedEmail,
		Groups: who.Groups, GroupsUnknown: who.GroupsUnknown, GroupsCause: who.GroupsCause,
		GroupsIncomplete: a.config.Policy.GroupsOutdated(provider, who.GroupsAmong),
		SignedInAt:       last.SignedInAt, CheckedAt: last.CheckedAt, SourceAddress: last.SourceAddress,
		Blocked: a.blocked(who.Subject, who.Email), GroupsAmong: who.GroupsAmong, AuthTime: who.AuthTime,
		ProviderEndedAt: last.ProviderEndedAt, Claims: who.Claims, Acr: who.Acr, Device: who.Device,
		AuthTimeSigned: last.AuthTimeSigned,
	}
	if !a.invented {
		out.TemporaryGroups = a.identity(last).Temporary
	}
	return out
}

func terms(in []policy.Term) []*iapmeshv1.AccessTerm {
	out := make([]*iapmeshv1.AccessTerm, len(in))
	for i, t := range in {
		out[i] = &iapmeshv1.AccessTerm{Policy: t.Policy, Deny: t.Forbid, Who: t.Who, When: t.When,
			Groups: t.Groups, Anyone: t.Anyone}
	}
	return out
}
