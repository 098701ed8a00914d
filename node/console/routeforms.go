package console

import (
	"cmp"
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/internal/configedit"
	"github.com/iapmesh/iapmesh/node/resource"
)

const applyCommand = "iapmesh apply -f mesh.yaml"

// maxGroupSuggestions bounds the datalist of a group field.
const maxGroupSuggestions = 500

// groupField suggests the first of these groups.
func groupField(groups []string) *formField {
	field := &formField{Name: "group", Label: "Group", errorPattern: `\bgroups?\b`,
		Hint: "Include the identity provider, as in okta/finance. Start typing for suggestions."}
	for _, group := range groups {
		if len(field.Suggestions) == maxGroupSuggestions {
			break
		}
		if group == printable(group) && !slices.Contains(field.Suggestions, group) {
			field.Suggestions = append(field.Suggestions, group)
		}
	}
	return field
}

// suggestedGroups lists the groups that policies name, followed by the groups of known users.
func (v *visit) suggestedGroups() []string {
	groups := v.groups()
	if known, err := v.Directory(v.r.Context()); err == nil { // the form works without suggestions
		groups = append(groups, slices.Sorted(maps.Keys(known.Groups()))...)
	}
	return groups
}

func (v *visit) applicationForm() (*screen, error) {
	kind := cmp.Or(v.r.URL.Query().Get("type"), configedit.Web)
	p, heading := &configPage{Notes: v.editNotes()}, ""
	for _, t := range []struct{ kind, link, heading string }{
		{configedit.Web, "Web application", "Add a web application"},
		{configedit.SSH, "SSH server", "Add an SSH server"},
		{configedit.Database, "Database", "Add a database"},
	} {
		p.Links = append(p.Links, cell{Text: t.link, Link: "/access/new?type=" + t.kind, Current: t.kind == kind})
		if t.kind == kind {
			heading = t.heading
		}
	}
	if heading == "" {
		return nil, fault.New(fault.NotFound, "the type of an application must be web, ssh or database")
	}

	if kind == configedit.Database {
		p.Commands = []cell{{Label: "Set the password in each region that connects to the database",
			Text: phrase.SetSecret("NAME --region REGION")}}
	}
	p.Form = &configForm{Fields: v.applicationFields(kind), Cancel: "/access", build: func() (proposal, error) {
		r, err := configedit.NewRoute(v.view.Config, configedit.Application{Type: kind,
			Name: v.typed("name"), Title: v.typed("title"), Host: v.typed("host"), Upstream: v.typed("upstream"),
			Region: v.typed("region"), CA: v.typed("ca"), Provider: v.typed("provider"), Group: v.typed("group"),
			Accounts: v.typedList("accounts"), HostKey: v.typed("host_key"), Secret: v.typed("secret")})
		if err != nil {
			return proposal{}, err
		}
		return v.proposalOf(routeLink(r.Name)+"/setup", nil, r)
	}}
	return configScreen(heading, "You can review the change before it is applied.", applyCommand, p), nil
}

func (v *visit) applicationFields(kind string) []*formField {
	example := "http://10.0.0.5:8080"
	specific := []*formField{{Name: "ca", Label: "CA certificate", Optional: true, Rows: 3,
		errorPattern: `^ca\b`, Hint: "In PEM format, if a private CA issued the upstream's TLS certificate."}}
	switch kind {
	case configedit.SSH:
		example = "ssh://10.0.0.4:22"
		specific = []*formField{
			{Name: "host_key", Label: "Public host key", Rows: 3, errorPattern: `^host_key`,
				Hint: "The contents of /etc/ssh/ssh_host_ed25519_key.pub on the server."},
			{Name: "accounts", Label: "Accounts", errorPattern: `^ssh\.accounts`,
				Hint: "The accounts that the group may log in to, separated by commas."}}
	case configedit.Database:
		example = "postgres://10.0.0.7:5432 or mysql://10.0.0.7:3306"
		specific = append(specific,
			&formField{Name: "accounts", Label: "Database account", Hint: "The role or user that the mesh logs in as.",
				errorPattern: `\.accounts(: at least| ".*must be one name)`},
			&formField{Name: "secret", Label: "Secret name", errorPattern: `secret|\.accounts`,
				Hint: "A name such as orders-reader, not the password itself. Set the password with the CLI."})
	}

	return slices.Concat([]*formField{
		{Name: "name", Label: "Name", errorPattern: `^name\b`,
			Hint: "Identifies the route in policies and logs, such as wiki."},
		{Name: "title", Label: "Title", Optional: true, errorPattern: `^title\b`, Hint: "Shown in the portal."},
		{Name: "host", Label: "Public host name", errorPattern: `^hosts?\b`,
			Hint: "The name that users connect to, such as wiki.example.com."},
		{Name: "upstream", Label: "Upstream address", errorPattern: `^(url|upstreams)\b`,
			Hint: "Where the proxies reach it, such as " + example + "."},
		{Name: "region", Label: "Upstream region", Optional: true, errorPattern: `^region\b`,
			Options: selectOptions("Reachable from every region", v.view.Keyring.Regions())},
	}, specific, []*formField{
		{Name: "provider", Label: "Identity provider", errorPattern: `^identity.provider`,
			Options: selectOptions("", slices.Sorted(maps.Keys(v.view.Config.Providers)))},
		groupField(v.suggestedGroups()),
	})
}

// routeInPath returns the route that the address names.
func (v *visit) routeInPath() (*resource.Route, error) {
	name := v.r.PathValue("route")
	if r := v.view.Config.Route(name); r != nil {
		return r, nil
	}
	return nil, fault.New(fault.NotFound, "no route is named %.80q", name)
}

func (v *visit) grantForm() (*screen, error) {
	r, err := v.routeInPath()
	if err != nil {
		return nil, err
	}

	f := &configForm{Fields: []*formField{groupField(v.suggestedGroups())}, Cancel: routeLink(r.Name),
		Version: v.versionOf(r.Ref())}
	if r.Gateway() != "" {
		f.Fields = append(f.Fields, &formField{Name: "accounts", Label: "Accounts", errorPattern: `\baccounts?\b`,
			Hint: "Separated by commas. This route has " + list(r.AccountsInRules()) + "."})
	}
	f.build = func() (proposal, error) {
		edited, notes, err := configedit.Grant(v.view.Config, r, v.typed("group"), v.typedList("accounts"))
		if err != nil {
			return proposal{}, err
		}
		return v.proposalOf(routeLink(r.Name), notes, edited)
	}

	return configScreen("Give a group access to "+r.Name,
		"The route's MFA and device requirements also apply to the new group.", applyCommand,
		&configPage{Form: f, Notes: v.editNotes(r.Ref())}), nil
}

func (v *visit) revokeGroupForm() (*screen, error) {
	r, err := v.routeInPath()
	if err != nil {
		return nil, err
	}

	var allowed []string
	for _, rule := range r.Allow {
		allowed = append(allowed, rule.Groups...)
	}
	f := &configForm{Fields: []*formField{groupField(allowed)}, Cancel: routeLink(r.Name),
		Version: v.versionOf(r.Ref())}
	f.build = func() (proposal, error) {
		edited, notes, err := configedit.Revoke(v.view.Config, r, v.typed("group"))
		if err != nil {
			return proposal{notes: notes}, err
		}
		return v.proposalOf(routeLink(r.Name), notes, edited)
	}

	return configScreen("Remove a group from "+r.Name,
		"The route's allow rules name "+printable(cmp.Or(list(f.Fields[0].Suggestions), "no groups"))+".",
		applyCommand, &configPage{Form: f, Notes: v.editNotes(r.Ref())}), nil
}

func (v *visit) requirementForm() (*screen, error) {
	r, err := v.routeInPath()
	if err != nil {
		return nil, err
	}

	existing := configedit.Requirements(v.view.Config, r.Name)
	refs := append([]resource.Ref{r.Ref()}, existing...)
	f := &configForm{Fields: v.requirementFields(r), Cancel: routeLink(r.Name), Version: v.versionOf(refs...)}
	f.build = func() (proposal, error) {
		policies, notes, err := configedit.Require(v.view.Config, r,
			configedit.Requirement{Path: v.typed("path"), MFA: v.typed("mfa"), Device: v.typed("device")})
		if err != nil {
			return proposal{}, err
		}

		change, err := v.proposalOf(routeLink(r.Name), notes, policies...)
		maps.Copy(change.bases, v.basesOf(r.Ref())) // the path was checked against this version
		return change, err
	}

	p := &configPage{Form: f, Notes: v.editNotes(refs...)}
	for _, ref := range existing {
		p.Facts = append(p.Facts, cell{Label: "Existing requirement", Text: ref.Name, Link: resourceLink(ref)})
	}
	return configScreen("Require MFA or a device for "+r.Name, "This adds a policy that overrides every allow "+
		"rule. It also blocks services and anonymous visitors, which cannot meet it.", applyCommand, p), nil
}

func (v *visit) requirementFields(r *resource.Route) []*formField {
	device := &formField{Name: "device", Label: "Managed device", Optional: true,
		Hint:    "The authority that issues the devices' certificates.",
		Options: selectOptions("No change", slices.Sorted(maps.Keys(v.view.Config.DeviceAuthorities)))}
	if len(v.view.Config.DeviceAuthorities) == 0 {
		device.Hint = "To require a managed device, first apply a DeviceAuthority."
	}

	fields := []*formField{{Name: "mfa", Label: "MFA", Optional: true,
		Hint: "How recently the user must have completed MFA.",
		Options: []option{{Text: "No change"}, {Value: "15m", Text: "Within 15 minutes"},
			{Value: "1h", Text: "Within 1 hour"}, {Value: "12h", Text: "Within 12 hours"}}}, device}
	if r.TCPPort() == "" {
		fields = append(fields, &formField{Name: "path", Label: "Path", Optional: true,
			errorPattern: `\b(path|under)\b`,
			Hint:         "Such as /admin, including everything below it. Leave empty for the whole route."})
	}
	return fields
}
