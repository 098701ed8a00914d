package configedit

import (
	"errors"
	"net"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/wire/scheme"
	"github.com/iapmesh/iapmesh/node/resource"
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
	Upstream, Region, CA    string
	Provider                string
	Group                   string   // a group or a person, as for Grant
	Accounts                []string // the SSH accounts, or the single account of a Database
	HostKey                 string   // for SSH only
	Secret                  string   // the name of the secret with a Database's password
}

// NewRoute builds the route of an application. It refuses a name or a host that is already in use.
func NewRoute(config *resource.Configuration, a Application) (*resource.Route, error) {
	// Users often paste a URL.
	host := strings.TrimSuffix(strings.TrimPrefix(strings.ToLower(a.Host), "https://"), "/")
	r := &resource.Route{Kind: "Route", Name: a.Name, Title: a.Title, Hosts: []string{host},
		IdentityProviders: []string{a.Provider}, Allow: make([]policy.Item, 1),
		Upstreams: []resource.Upstream{
			{URL: upstreamURL(a.Upstream), Region: a.Region, CA: a.CA, HostKey: a.HostKey}}}
	who := parseGrantee(a.Group)
	*who.listIn(&r.Allow[0]) = []string{who.name}
	errs := []error{a.setProtocol(r), who.check(config, r)}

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

	_, err := resource.NewDocument(r, "")
	if err = errors.Join(append(errs, err)...); err != nil {
		return nil, err
	}
	return r, nil
}

// upstreamURL adds the default port to an SSH or database address. A stored route must name its port.
func upstreamURL(address string) string {
	address = strings.TrimSuffix(address, "/")
	u, err := url.Parse(address)
	port := scheme.Of(address).Port
	if err != nil || port == "" || u.Hostname() == "" || u.Port() != "" {
		return address
	}

	u.Host = net.JoinHostPort(u.Hostname(), port)
	return u.String()
}

func (a Application) setProtocol(r *resource.Route) error {
	name, _, _ := strings.Cut(a.Upstream, ":")
	schemes := map[string][]string{
		Web: {"http", "https", "h2c"}, SSH: {"ssh"}, Database: {"postgres", "mysql"}}[a.Type]
	if !slices.Contains(schemes, name) {
		r.Upstreams = nil // avoids follow-up errors about the same mistake
		return invalid("upstream", "the address must begin with %s://", strings.Join(schemes, ":// or "))
	}

	passwords := map[string]string{}
	for _, account := range a.Accounts {
		passwords[account] = a.Secret
	}
	switch name {
	case "ssh":
		r.SSH = &resource.SSH{Accounts: a.Accounts}
	case "postgres":
		r.Postgres = &resource.Postgres{Accounts: passwords}
	case "mysql":
		r.MySQL = &resource.MySQL{Accounts: passwords}
	}

	if a.Type == Database && len(a.Accounts) > 1 {
		return invalid("accounts", "enter one account: you can add more in the route's YAML")
	}
	return nil
}
