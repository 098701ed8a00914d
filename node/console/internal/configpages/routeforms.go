package configpages

import (
	"cmp"
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/console/internal/policyview"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/internal/configedit"
	"github.com/iapmesh/iapmesh/node/resource"
)

const applyCommand = "iapmesh apply -f mesh.yaml"

// maxGroupSuggestions limits the number of autocomplete suggestions for a group field.
const maxGroupSuggestions = 500

// groupField returns the input for a group or a person, which suggests up to maxGroupSuggestions names.
func groupField(groups []string) *formField {
	field := &formField{Name: "group", Label: "Group or person", paths: "allow[",
		Hint: "A group such as okta/finance, a verified email address such as ana@example.com, or an account " +
			"such as user:okta/00u1."}
	for _, group := range groups {
		if len(field.Suggestions) == maxGroupSuggestions {
			break
		}
		if group == ui.Printable(group) && !slices.Contains(field.Suggestions, group) {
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
			Upstream: formValue(r, "upstream"),
			Region:   formValue(r, "region"), CA: formValue(r, "ca"), Provider: formValue(r, "provider"),
			Group:    formValue(r, "group"),
			Accounts: formList(r, "accounts"), HostKey: formValue(r, "host_key"), Secret: formValue(r, "secret")})
		if err != nil {
			return proposal{}, err
		}
		return proposalOf(r, ui.RouteURL(route.Name)+"/setup", nil, route)
	}}
	return newPage(heading, "You can review the change before it is applied.", applyCommand, p), nil
}

func applicationFields(r *web.Request, kind string) []*formField {
	example := "http://10.0.0.5:8080"
	specific := []*formField{{Name: "ca", Label: "CA certificate", Optional: true, Rows: 3,
		paths: "upstreams[0].ca", Hint: "In PEM format, if a private CA issued the upstream's TLS certificate."}}
	switch kind {
	case configedit.SSH:
		example = "ssh://10.0.0.4:22"
		specific = []*formField{
			{Name: "host_key", Label: "Public host key", Rows: 3, paths: "upstreams[0].host_key",
				Hint: "The contents of /etc/ssh/ssh_host_ed25519_key.pub on the server."},
			{Name: "accounts", Label: "Accounts", paths: "ssh.accounts",
				Hint: "The accounts that users may log in to, separated by commas."}}
	case configedit.Database:
		example = "postgres://10.0.0.7:5432 or mysql://10.0.0.7:3306"
		specific = append(specific,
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
		groupField(suggestedGroups(r)),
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
	f := &configForm{Fields: []*formField{groupField(suggestedGroups(r))}, Cancel: ui.RouteURL(route.Name),
		Version: versionOf(r, route.Ref())}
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
	allowed := configedit.Grantees(route)
	f := &configForm{Fields: []*formField{groupField(allowed)}, Cancel: ui.RouteURL(route.Name),
		Version: versionOf(r, route.Ref())}
	f.build = func() (proposal, error) {
		edited, notes, err := configedit.Revoke(r.View.Config, route, formValue(r, "group"))
		if err != nil {
			return proposal{notes: notes}, err
		}
		return proposalOf(r, ui.RouteURL(route.Name), notes, edited)
	}

	return newPage("Remove access to "+route.Name,
		"The route's allow rules name "+ui.Printable(cmp.Or(ui.List(f.Fields[0].Suggestions), "nobody"))+".",
		applyCommand, &configPage{Form: f, Notes: editNotes(r, route.Ref())}), nil
}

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
