package userpages

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// listSessions fetches sessions from the leader, which has the most recent data. It falls back to this node's
// copy if there is no leader.
func listSessions(
	r *web.Request, req *iapmeshv1.ListSessionsRequest,
) (*iapmeshv1.ListSessionsResponse, error) {
	// Sign-in times have one-second precision. Round down, so that the count of new sessions misses none.
	req.CountSince = timestamppb.New(cmp.Or(r.LoadedAt(), r.Now()).Truncate(time.Second))

	resp, err := web.Call(r, iapmeshv1.NewSessionServiceClient, iapmeshv1.SessionServiceClient.ListSessions, req)
	if fault.Is(err, fault.Unavailable) {
		ctx, cancel := context.WithTimeout(r.Context(), web.QueryTimeout)
		defer cancel()
		return r.SignIns.ListSessions(ctx, req)
	}
	return resp, err
}

// searchSessions returns the requested page of sessions or consents. parameter names the query parameter that
// holds the offset, as in web.Paginate.
func searchSessions(
	r *web.Request, parameter string, consents bool,
) (*iapmeshv1.ListSessionsResponse, *ui.Pager, error) {
	query := r.URL.Query()
	valid := func(text string) string { return strings.ToValidUTF8(text, "\uFFFD") }
	req := &iapmeshv1.ListSessionsRequest{Consents: consents, Search: valid(strings.TrimSpace(query.Get("q"))),
		Region: valid(query.Get("region")), PageSize: web.PageSize, Skip: uint32(r.Offset(parameter)),
		Name: userFilter(r)}
	resp, err := listSessions(r, req)
	if err != nil {
		return nil, nil, err
	}

	from, pages := r.Pager(parameter, int(resp.Total))
	if from != int(req.Skip) { // the list has shrunk since the link was created
		req.Skip = uint32(from)
		resp, err = listSessions(r, req)
	}
	return resp, pages, err
}

type sessionsPage struct {
	Query, User       string
	Regions           []ui.Option
	More              ui.Cell
	Sessions, Blocked *ui.Table
	Consents          *ui.Table
	Needs             string
	Lockout           *access.Remedy
}

func showSessions(r *web.Request) (*web.Page, error) {
	resp, pages, err := searchSessions(r, "skip", false)
	if err != nil {
		return nil, err
	}

	query := r.URL.Query()
	data := sessionsPage{Query: strings.TrimSpace(query.Get("q")), User: userFilter(r),
		Blocked: blockedUsers(r), Lockout: lockoutRemedy(r),
		Needs:   r.RoleHint(keyring.Operator, "end sessions and block users"),
		Regions: ui.FilterOptions(query.Get("region"), "All regions", r.View.Keyring.Regions()),
		Sessions: &ui.Table{Columns: []string{"User", "Signed in", "From", "Ends", ""}, Pages: pages,
			Empty: "No one is signed in. Users appear here as soon as they access an application."}}
	all, users := int(resp.Counts.GetSessions()), int(resp.Counts.GetUsers())
	if all > 0 {
		data.Sessions.Empty = "No matching sessions. " + ui.Capitalize(ui.Count(all, "session")) + " " +
			ui.Plural(all, "was", "were") + " searched."
	}

	if data.Consents, err = consentsTable(r); err != nil {
		return nil, err
	}
	for _, s := range resp.Sessions {
		addSession(r, data.Sessions, s)
	}
	if fresh := resp.Counts.GetNewMatches(); fresh > 0 && !r.LoadedAt().IsZero() {
		data.More = ui.Cell{Text: "Show " + ui.Count(fresh, "new session"), Link: r.URLWith("skip", "")}
	}

	s := &web.Page{Section: "Users", Title: "Sessions", Live: true, Data: data,
		Command: "iapmesh get sessions",
		Heading: ui.Count(users, "user") + ui.Plural(users, " is", " are") + " signed in",
		Lead: fmt.Sprintf("%s in total. A session expires at most %s after sign-in.",
			ui.Capitalize(ui.Count(all, "session")),
			ui.Duration(time.Duration(r.View.Config.Settings.Session.Max)))}
	if all > users {
		s.Lead += " Each browser, CLI login and step-up has its own session."
	}
	if data.User != "" {
		s.Heading = escape.Lines(r.UserCell(data.User).Text) + " has " + ui.Count(all, "session")
		s.Command += " " + shell.Operand(data.User)
		data.Sessions.Empty, data.Blocked.Rows = "No matching sessions.", nil
	}
	return s, nil
}

// openIDClassPrefix is the prefix of OpenID's standard authentication context classes, such as multi-factor.
const openIDClassPrefix = "http://schemas.openid.net/pape/policies/2007/06/"

// howSignedIn describes a session's provider, authentication class and device.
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

func addSession(r *web.Request, t *ui.Table, s *iapmeshv1.SessionStatus) {
	now, name := r.Now(), cmp.Or(s.Email, s.Subject)
	user := ui.Cell{Text: name, Link: ui.UserURL(name), Small: "Session activity",
		SmallLink: "/audit?from=24h&q=" + url.QueryEscape(s.SessionId)}
	var end ui.Cell
	if r.HasRole(keyring.Operator) {
		end.Action = &ui.Action{URL: r.URLWith(), Do: "end", Value: s.SessionId, Class: ui.DangerButton,
			Text: "End session", Hidden: "of " + name + ", which began " + ui.ExactTime(s.SignedInAt.AsTime(), now)}
	}
	if s.Subject == r.Session.Subject && end.Action != nil {
		end.Action.Text = "End your session"
	}

	ends := ui.Cell{Text: ui.Time(s.EndsAt.AsTime(), now)}
	if s.NotRenewable {
		ends.Small = "Not renewable"
	}
	t.Add(user, ui.Cell{Text: ui.Time(s.SignedInAt.AsTime(), now), Small: howSignedIn(s)},
		ui.Cell{Text: cmp.Or(s.SourceAddress, "unknown"), Small: r.NodeRegion(s.NodeId)}, ends, end)
}

func blockedUsers(r *web.Request) *ui.Table {
	t := &ui.Table{ID: "blocked", Columns: []string{"Blocked user", "Since", "Reason", ""}}
	all := r.View.Keyring.Revocations[keyring.RevokeSubject]
	blocked := slices.DeleteFunc(slices.Sorted(maps.Keys(all)), func(s string) bool { return !all[s].Block })
	blocked, t.Pages = web.Paginate(r, "skip-blocked", blocked)

	for _, subject := range blocked {
		revocation := all[subject]
		user, lift := r.UserCell(subject), ui.Cell{}
		if r.HasRole(keyring.Operator) {
			lift.Action = &ui.Action{URL: "/sessions", Do: "unblock", Value: subject, Class: "quiet", Text: "Unblock",
				Hidden: user.Text}
		}
		for _, a := range revocation.Addresses.List() {
			user.Small = strings.TrimSpace(user.Small + " and the address " + a.Email)
		}
		t.Add(user, ui.Cell{Text: ui.Time(revocation.At, r.Now()), Small: "by " + r.Humanize(revocation.By)},
			ui.Cell{Text: revocation.Reason}, lift)
	}
	return t
}

func endSession(r *web.Request) (string, error) {
	var resp interface{ GetRollout() *iapmeshv1.Rollout }
	var err error
	switch value := r.PostFormValue("value"); r.PostFormValue("do") {
	case "end":
		resp, err = r.Revoke(&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_SESSION,
			Value: value, Reason: "ended at the console"})
	case "unblock":
		resp, err = web.Call(r, iapmeshv1.NewRevocationServiceClient,
			iapmeshv1.RevocationServiceClient.LiftRevocation,
			&iapmeshv1.LiftRevocationRequest{Kind: iapmeshv1.RevocationKind_REVOCATION_KIND_SUBJECT, Value: value})
		return web.RolloutURL(r.URLWith(unblockedParameter, value), resp.GetRollout()), err
	default:
		return "", web.ErrUnknownAction
	}
	return web.RolloutURL(r.URLWith(), resp.GetRollout()), err
}

// consentsTable lists the MCP clients that users have authorized in the matching sessions.
func consentsTable(r *web.Request) (*ui.Table, error) {
	t := &ui.Table{ID: "consents", Columns: []string{"User of an MCP client", "Client", "Allowed", "Ends", ""}}
	if !slices.ContainsFunc(r.View.Config.Routes, func(route *resource.Route) bool { return route.MCP != nil }) {
		return t, nil
	}

	resp, pages, err := searchSessions(r, "skip-consents", true)
	if err != nil {
		return nil, err
	}

	t.Pages = pages
	now := r.Now()
	for _, c := range resp.Consents {
		name, end := cmp.Or(c.Email, c.Subject), ui.Cell{}
		if r.HasRole(keyring.Operator) {
			end.Action = &ui.Action{URL: r.URLWith(), Do: "end", Value: c.Id, Class: ui.DangerButton,
				Text: "Disconnect", Hidden: strings.Join([]string{c.Client, "of", name, "from", c.Route}, " ")}
		}
		t.Add(ui.Cell{Text: name, Link: ui.UserURL(name), Small: "Session activity",
			SmallLink: "/audit?from=24h&q=" + url.QueryEscape(c.SessionId)},
			ui.Cell{Text: cmp.Or(c.Client, "unknown"), Small: c.Route},
			ui.Cell{Text: ui.Time(c.AllowedAt.AsTime(), now)}, ui.Cell{Text: ui.Time(c.EndsAt.AsTime(), now)}, end)
	}
	return t, nil
}
