package configpages

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/console/internal/configedit"
	"github.com/iapmesh/iapmesh/node/console/internal/policyview"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/shorthand"
)

const applyCommand = "iapmesh apply -f mesh.yaml"

// maxGroupSuggestions limits the number of autocomplete suggestions for a group field.
const maxGroupSuggestions = 500

// maxListedNames limits the number of names of each kind that the form for removing access shows.
const maxListedNames = 50

const (
	grantHint = "A domain (example.com), a verified address (ana@example.com) or a group (group:finance), or " +
		"several separated by commas. Or one of: a provider's group (okta/finance), an account " +
		"(user:okta/00u1), or everyone, for anyone who can sign in."
	revokeHint = "One of the names above."
)

// groupField returns the input for the people in a rule, which suggests up to maxGroupSuggestions names.
func groupField(hint string, groups []string) *formField {
	field := &formField{Name: "group", Label: "Users or groups", paths: "allow[", Hint: hint}
	for _, group := range groups {
		if len(field.Suggestions) == maxGroupSuggestions {
			break
		}
		if group == escape.Lines(group) && !slices.Contains(field.Suggestions, group) {
			field.Suggestions = append(field.Suggestions, group)
		}
	}
	return field
}

// suggestedGroups lists the groups that policies name, followed by the groups of known users.
func suggestedGroups(r *web.Request) []string {
	groups := policyview.Groups(r)
	if known, err := r.Directory(r.Context()); err == nil { // the form works without suggestions
		groups = append(groups, slices.Sorted(maps.Keys(known.Groups()))...)
	}
	return groups
}

func applicationForm(r *web.Request) (*web.Page, error) {
	kind := cmp.Or(r.URL.Query().Get("type"), configedit.Web)
	p, heading := &configPage{Notes: editNotes(r)}, ""
	for _, t := range []struct{ kind, link, heading string }{
		{configedit.Web, "Web application", "Add a web application"},
		{configedit.SSH, "SSH server", "Add an SSH server"},
		{configedit.Database, "Database", "Add a database"},
	} {
		p.Links = append(p.Links,
			ui.Cell{Text: t.link, Link: "/access/new?type=" + t.kind, Current: t.kind == kind})
		if t.kind == kind {
			heading = t.heading
		}
	}
	if heading == "" {
		return nil, fault.New(fault.NotFound, "the type of an application must be web, ssh or database")
	}

	if kind == configedit.Database {
		p.Commands = []ui.Cell{{Label: "Set the password in each region that connects to the database",
			Text: phrase.SetSecret("NAME --region REGION")}}
	}
	p.Form = &configForm{Fields: applicationFields(r, kind), Cancel: "/access", build: func() (proposal, error) {
		route, err := configedit.NewRoute(r.View.Config, configedit.Application{Type: kind,
			Name: formValue(r, "name"), Title: formValue(r, "title"), Host: formValue(r, "host"),
			For: formValue(r, "for"), Contact: formValue(r, "contact"), Upstream: formValue(r, "upstream"),
			Region: formValue(r, "region"), CA: formValue(r, "ca"), Provider: formValue(r, "provider"),
			Group:    formValue(r, "group"),
			Accounts: formList(r, "accounts"), HostKey: formValue(r, "host_key"), Secret: formValue(r, "secret"),
			Databases:      formList(r, "databases"),
			UsernameHeader: formValue(r, "username_header"), GroupsHeader: formValue(r, "groups_header")})
		if err != nil {
			return proposal{}, err
		}
		return proposalOf(r, ui.RouteURL(route.Name)+"/setup", configedit.RuleNotes(route, route.Allow), route)
	}}
	return newPage(heading, "You can review the change before it is applied.", applyCommand, p), nil
}

func applicationFields(r *web.Request, kind string) []*formField {
	example := "10.0.0.5:8080, https://wiki.internal or unix:/run/wiki.sock"
	specific := []*formField{{Name: "ca", Label: "CA certificate", Optional: true, Rows: 3,
		paths: "upstreams[0].ca", Hint: "In PEM format, if a private CA issued the upstream's TLS certificate."}}
	switch kind {
	case configedit.Web:
		specific = append(specific,
			&formField{Name: "username_header", Label: "Username header", Optional: true,
				paths: "assertion assertion.claim_headers",
				Hint:  "For an application that signs users in by name, such as X-WEBAUTH-USER for Gitea."},
			&formField{Name: "groups_header", Label: "Groups header", Optional: true, paths: "assertion.bare_groups",
				Hint: "Carries all of the user's groups without the provider's name, such as Remote-Groups."})
	case configedit.SSH:
		example = "10.0.0.4 or ssh://10.0.0.4:2222"
		specific = []*formField{
			{Name: "host_key", Label: "Public host key", Rows: 3, paths: "upstreams[0].host_key",
				Hint: "The contents of /etc/ssh/ssh_host_ed25519_key.pub on the server."},
			{Name: "accounts", Label: "Accounts", paths: "ssh.accounts",
				Hint: "The accounts that users may log in to, separated by commas."}}
	case configedit.Database:
		example = "postgres://10.0.0.7:5432 or mysql://10.0.0.7:3306"
		specific = append(specific,
			&formField{Name: "databases", Label: "PostgreSQL databases", Optional: true, paths: "postgres.databases",
				Hint: "The databases that users may open, separated by commas. The default is the route's name."},
			&formField{Name: "accounts", Label: "Database account", Hint: "The role or user that the mesh logs in as.",
				paths: "postgres.accounts mysql.accounts"},
			&formField{Name: "secret", Label: "Secret name", paths: "postgres.accounts. mysql.accounts.",
				Hint: "A name such as orders-reader, not the password itself. Set the password with the CLI."})
	}

	return slices.Concat([]*formField{
		{Name: "name", Label: "Name", paths: "name",
			Hint: "Identifies the route in policies and logs, such as wiki."},
		{Name: "title", Label: "Title", Optional: true, paths: "title", Hint: "Shown in the portal."},
		{Name: "host", Label: "Public host name", paths: "hosts",
			Hint: "The name that users connect to, such as wiki.example.com."},
		{Name: "upstream", Label: "Upstream address", paths: "upstreams upstreams[0].url",
			Hint: "Where the proxies reach it, such as " + example + "."},
		{Name: "region", Label: "Upstream region", Optional: true, paths: "upstreams[0].region",
			Options: selectOptions("Reachable from every region", r.View.Keyring.Regions())},
	}, specific, []*formField{
		{Name: "provider", Label: "Identity provider", paths: "identity_providers",
			Options: selectOptions("", slices.Sorted(maps.Keys(r.View.Config.Providers)))},
		groupField(grantHint, suggestedGroups(r)),
		{Name: "for", Label: "Who it is for", Optional: true, paths: "for",
			Hint: "Tells refused users why. Completes “Wiki is for …”, such as: the finance team."},
		{Name: "contact", Label: "Whom to ask for access", Optional: true, paths: "contact",
			Hint: "Completes “To get access, ask …”, such as: it@example.com. The default is: " +
				escape.Lines(strings.TrimRight(r.View.Config.ContactOf(&resource.Route{}), ". ")) + "."},
	})
}

// withRoute returns a page handler that looks up the route named in the URL and passes it to show.
func withRoute(
	show func(*web.Request, *resource.Route) (*web.Page, error),
) func(*web.Request) (*web.Page, error) {
	return func(r *web.Request) (*web.Page, error) {
		name := r.PathValue("route")
		if route := r.View.Config.Route(name); route != nil {
			return show(r, route)
		}
		return nil, fault.New(fault.NotFound, "no route is named %.80q", name)
	}
}

func grantForm(r *web.Request, route *resource.Route) (*web.Page, error) {
	f := &configForm{Fields: []*formField{groupField(grantHint, suggestedGroups(r))},
		Cancel: ui.RouteURL(route.Name), Version: versionOf(r, route.Ref())}
	if route.Gateway() != "" {
		f.Fields = append(f.Fields, &formField{Name: "accounts", Label: "Accounts", paths: "accounts",
			Hint: "Separated by commas. This route has " + ui.List(route.AccountsInRules()) + "."})
	}
	f.build = func() (proposal, error) {
		edited, notes, err := configedit.Grant(r.View.Config, route, formValue(r, "group"), formList(r, "accounts"))
		if err != nil {
			return proposal{}, err
		}
		return proposalOf(r, ui.RouteURL(route.Name), notes, edited)
	}

	return newPage("Give access to "+route.Name,
		"The route's MFA and device requirements also apply to the new rule.", applyCommand,
		&configPage{Form: f, Notes: editNotes(r, route.Ref())}), nil
}

func revokeGroupForm(r *web.Request, route *resource.Route) (*web.Page, error) {
	var names []string
	for _, g := range configedit.Grantees(route) {
		names = append(names, g.String())
	}

	f := &configForm{Fields: []*formField{groupField(revokeHint, names)}, Cancel: ui.RouteURL(route.Name),
		Version: versionOf(r, route.Ref())}
	f.build = func() (proposal, error) {
		edited, notes, err := configedit.Revoke(r.View.Config, route, formValue(r, "group"))
		if err != nil {
			return proposal{notes: notes}, err
		}
		return proposalOf(r, ui.RouteURL(route.Name), notes, edited)
	}

	p := &configPage{Form: f, Notes: editNotes(r, route.Ref()),
		Facts: slices.Concat(granteeFacts(route), otherAccessFacts(r, route))}
	lead := "Choose whom to remove from the route's allow rules."
	switch {
	case len(p.Facts) == 0:
		lead = "No rule or policy allows access to this route."
	case len(names) == 0:
		lead = "This form cannot change the rules that allow access to this route."
	}
	if len(names) == 0 {
		f.Fields[0].Hint = ""
	}
	return newPage("Remove access to "+route.Name, lead, applyCommand, p), nil
}

// granteeFacts lists the names that the form can remove from a route, by kind.
func granteeFacts(route *resource.Route) (facts []ui.Cell) {
	names := map[shorthand.Kind][]string{}
	for _, g := range configedit.Grantees(route) {
		names[g.Kind] = append(names[g.Kind], g.String())
	}

	for _, row := range []struct {
		kind  shorthand.Kind
		label string
	}{
		{shorthand.Everyone, "Anyone who signs in"}, {shorthand.Domain, "Domains"}, {shorthand.Group, "Groups"},
		{shorthand.Email, "Email addresses"}, {shorthand.Account, "Accounts"},
	} {
		if len(names[row.kind]) > 0 {
			facts = append(facts, ui.Cell{Label: row.label, Text: listNames(names[row.kind])})
		}
	}
	return facts
}

// otherAccessFacts lists the rules and policies that the form cannot change, each with a link to its editor.
func otherAccessFacts(r *web.Request, route *resource.Route) (facts []ui.Cell) {
	add := func(label, text, advice, link string) {
		facts = append(facts, ui.Cell{Label: label, Text: text, Small: advice, SmallLink: link})
	}
	const editRoute = "To remove this access, edit the route's YAML"

	public := false
	var services []string
	for _, rule := range route.Allow {
		public = public || rule.Anyone
		services = append(services, rule.Services...)
	}
	if public {
		add("Public access", "A rule allows requests without a sign-in", editRoute, ui.ResourceURL(route.Ref()))
	}
	if len(services) > 0 {
		add("Services", listNames(services), editRoute, ui.ResourceURL(route.Ref()))
	}

	if permits := configedit.PermitIDs(r.View.Config, route.Name); len(permits) > 0 {
		add("Cedar policies", listNames(permits), "To remove this access, edit the Policy resource",
			ui.ResourcesPath)
	}
	return facts
}

func listNames(names []string) string { return escape.Lines(phrase.Some(names, maxListedNames)) }

func requirementForm(r *web.Request, route *resource.Route) (*web.Page, error) {
	existing := configedit.Requirements(r.View.Config, route.Name)
	refs := append([]resource.Ref{route.Ref()}, existing...)
	f := &configForm{Fields: requirementFields(r, route), Cancel: ui.RouteURL(route.Name),
		Version: versionOf(r, refs...)}
	f.build = func() (proposal, error) {
		policies, notes, err := configedit.Require(r.View.Config, route,
			configedit.Requirement{Path: formValue(r, "path"), MFA: formValue(r, "mfa"),
				Device: formValue(r, "device")})
		if err != nil {
			return proposal{}, err
		}

		change, err := proposalOf(r, ui.RouteURL(route.Name), notes, policies...)
		// Require the route to be unchanged too, because the path was checked against this version of it.
		maps.Copy(change.bases, basesOf(r, route.Ref()))
		return change, err
	}

	p := &configPage{Form: f, Notes: editNotes(r, refs...)}
	for _, ref := range existing {
		p.Facts = append(p.Facts, ui.Cell{Label: "Existing requirement", Text: ref.Name, Link: ui.ResourceURL(ref)})
	}
	return newPage("Require MFA or a device for "+route.Name, "This adds a policy that overrides every allow "+
		"rule. It also blocks services and anonymous visitors, which cannot meet it.", applyCommand, p), nil
}

func requirementFields(r *web.Request, route *resource.Route) []*formField {
	device := &formField{Name: "device", Label: "Managed device", Optional: true,
		Hint:    "The authority that issues the devices' certificates.",
		Options: selectOptions("No change", slices.Sorted(maps.Keys(r.View.Config.DeviceAuthorities)))}
	if len(r.View.Config.DeviceAuthorities) == 0 {
		device.Hint = "To require a managed device, first apply a DeviceAuthority."
	}

	fields := []*formField{{Name: "mfa", Label: "MFA", Optional: true,
		Hint: "How recently the user must have completed MFA.",
		Options: []ui.Option{{Text: "No change"}, {Value: "15m", Text: "Within 15 minutes"},
			{Value: "1h", Text: "Within 1 hour"}, {Value: "12h", Text: "Within 12 hours"}}}, device}
	if route.TCPPort() == "" {
		fields = append(fields, &formField{Name: "path", Label: "Path", Optional: true,
			paths: "cedar",
			Hint:  "Such as /admin, including everything below it. Leave empty for the whole route."})
	}
	return fields
}
