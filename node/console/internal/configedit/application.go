package configedit

import (
	"errors"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/shorthand"
	"github.com/iapmesh/iapmesh/policy"
)

// The types of an Application.
const (
	Web      = "web"
	SSH      = "ssh"
	Database = "database"
)

// Application is the input of the form that adds a route.
type Application struct {
	Type, Name, Title, Host string
	For, Contact            string // shown to a user who is refused
	Upstream, Region, CA    string
	Provider                string
	Group                   string   // who gets access, as for Grant
	Accounts                []string // the SSH accounts, or the single account of a Database
	HostKey                 string   // for SSH only
	Secret                  string   // the name of the secret with a Database's password
	Databases               []string // for PostgreSQL only; the default is Name

	UsernameHeader, GroupsHeader string // optional, for Web only
}

// NewRoute builds the route of an application. It refuses a name or a host that is already in use.
func NewRoute(config *resource.Configuration, a Application) (*resource.Route, error) {
	// Users often paste a URL.
	host := strings.TrimSuffix(strings.TrimPrefix(strings.ToLower(a.Host), "https://"), "/")
	r := &resource.Route{Kind: "Route", Name: a.Name, Title: a.Title, Hosts: []string{host},
		For: a.For, Contact: a.Contact, IdentityProviders: []string{a.Provider}}
	grantees, err := newGrantees(config, r, a.Group)
	r.Allow = rulesFor(grantees, policy.Item{})
	errs := []error{a.setUpstream(r), a.setIdentityHeaders(r), err}

	if config.Route(a.Name) != nil {
		errs = append(errs, invalid("name", "a route named %s already exists: choose another name", a.Name))
	}
	if other := config.Match(host, "/"); other != nil && slices.Contains(other.Hosts, host) {
		errs = append(errs, invalid("host", "the route %s already serves this host", other.Name))
	}
	if s := config.Settings; s != nil && host != "" &&
		(s.ForSignIn(host) || s.DeviceHost() == host || slices.Contains(s.Console.Hosts, host)) {
		errs = append(errs, invalid("host", "the mesh uses this host for sign-in or the console: choose another"))
	}

	_, err = resource.NewDocument(r, "")
	if err = errors.Join(append(errs, err)...); err != nil {
		return nil, err
	}
	return r, nil
}

// setIdentityHeaders makes a route send the username and the bare group names, if the form asks for them.
func (a Application) setIdentityHeaders(r *resource.Route) error {
	var errs []error
	for _, h := range []struct{ field, name string }{
		{"username_header", a.UsernameHeader}, {"groups_header", a.GroupsHeader},
	} {
		if err := resource.CheckClaimHeader(h.name); h.name != "" && err != nil {
			errs = append(errs, &FieldError{h.field, err})
		}
	}
	if len(errs) > 0 {
		return errors.Join(errs...)
	}

	headers := map[string]string{}
	if a.UsernameHeader != "" {
		headers[a.UsernameHeader] = "username"
	}
	if a.GroupsHeader != "" {
		if strings.EqualFold(a.GroupsHeader, a.UsernameHeader) {
			return invalid("groups_header", "the username and the groups need different headers")
		}
		headers[a.GroupsHeader] = "groups"
		r.Assertion.Groups, r.Assertion.BareGroups = "all", true
	}

	if len(headers) > 0 {
		r.Assertion.ClaimHeaders = headers
	}
	return nil
}

// upstreamURL completes the upstream's address, and checks that it suits the application's type.
func (a Application) upstreamURL() (string, error) {
	schemes := map[string][]string{
		Web: {"http", "https", "h2c"}, SSH: {"ssh"}, Database: {"postgres", "mysql"}}[a.Type]

	defaultScheme := map[string]string{Web: "http", SSH: "ssh"}[a.Type]
	if a.Type == Web && a.CA != "" { // someone who enters a CA certificate expects TLS
		defaultScheme = "https"
	}
	address, err := shorthand.UpstreamURL(a.Upstream, defaultScheme)
	if err != nil {
		return "", &FieldError{"upstream", err}
	}

	name, rest, _ := strings.Cut(address, ":")
	if !slices.Contains(schemes, name) && (a.Type != Web || name != "unix") {
		return "", invalid("upstream", "the address must begin with %s://", strings.Join(schemes, ":// or "))
	}
	if name != "unix" && strings.ContainsAny(strings.Trim(rest, "/"), "/?#") {
		return "", invalid("upstream", "enter only a host and a port, without a path")
	}
	return address, nil
}

// setUpstream adds the upstream and the settings of its protocol to a route.
func (a Application) setUpstream(r *resource.Route) error {
	address, err := a.upstreamURL()
	if err != nil {
		return err
	}
	r.Upstreams = []resource.Upstream{{URL: address, Region: a.Region, CA: a.CA, HostKey: a.HostKey}}

	passwords := map[string]string{}
	for _, account := range a.Accounts {
		passwords[account] = a.Secret
	}
	switch name, _, _ := strings.Cut(address, ":"); name {
	case "ssh":
		r.SSH = &resource.SSH{Accounts: a.Accounts}
	case "postgres":
		r.Postgres = &resource.Postgres{Accounts: passwords, Databases: a.Databases}
		if len(a.Databases) == 0 && a.Name != "" { // a route without the list would open the whole server
			r.Postgres.Databases = []string{a.Name}
		}
	case "mysql":
		r.MySQL = &resource.MySQL{Accounts: passwords}
	}

	if r.Postgres == nil && len(a.Databases) > 0 {
		return invalid("databases", "only for PostgreSQL: in MySQL, grant the account access to one database")
	}
	if a.Type == Database && len(a.Accounts) > 1 {
		return invalid("accounts", "enter one account: you can add more in the route's YAML")
	}
	return nil
}
