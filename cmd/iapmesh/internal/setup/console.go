package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/login"
)

// ConsoleGuide is the URL of the guide to enabling the console on existing nodes.
const ConsoleGuide = docsURL + "console.md"

const (
	defaultConsolePort   = "8443"
	alternateConsolePort = "9443" // used if the proxy listens on the default port
)

// consoleOffer is printed as a notice rather than asked as a question, because scripts type a fixed list of
// answers into a terminal and would hang at an additional prompt.
const consoleOffer = "To also set up the web console and its first administrator, press Ctrl-C and rerun " +
	"with --console."

// Console configures the web console. If it is enabled, the interview fills in the empty fields.
type Console struct {
	Enabled  bool
	Host     string // only for the first node
	Admin    string // only for the first node: comma-separated email addresses and group:NAME
	CertFile string // a path, or SelfSigned
	KeyFile  string
	Listen   string

	// Fingerprint is the SHA-256 hash of the self-signed certificate, once Create has generated it.
	Fingerprint string
}

// Port returns the port of the console's listener.
func (c *Console) Port() string {
	_, port, _ := net.SplitHostPort(c.Listen)
	return cmp.Or(port, defaultConsolePort)
}

func (c *Console) authority() string {
	return strings.TrimSuffix(net.JoinHostPort(c.Host, c.Port()), ":443")
}

// URL returns the console's address for browsers, or "" if the console is not enabled.
func (c *Console) URL() string {
	if !c.Enabled {
		return ""
	}
	return "https://" + c.authority() + "/"
}

// admins parses c.Admin. Unlike an access rule, the list can include only email addresses and groups. A bare
// name is refused, because here it is more likely to be a user name than a group.
func (c *Console) admins(provider string) (*Access, error) {
	a, err := parseAllow(c.Admin, provider)
	if err != nil || len(a.Emails)+len(a.Groups) == 0 || len(a.Domains) > 0 ||
		!strings.ContainsAny(c.Admin, "@:/") {
		return nil, fault.New(fault.Invalid, "%.80q: expected an email address or group:NAME", c.Admin)
	}

	isRoleEntry := func(s string) bool { return strings.HasPrefix(s, resource.ConsoleEmailPrefix) }
	if slices.ContainsFunc(a.Emails, isRoleEntry) {
		return nil, fault.New(fault.Invalid, "%.80q: write only the address, without email:PROVIDER/", c.Admin)
	}
	return a, nil
}

func (in *Interview) consoleQuestions() []question {
	p, c := in.plan, &in.plan.Console
	if !c.Enabled {
		return nil
	}

	return []question{
		{flag: "--console-host", prompt: "Host name of the console", answer: &c.Host, check: in.checkConsoleHost,
			suggest: p.suggestConsoleHost,
			help:    always("A third host name that resolves to this machine, for administrators."),
			after: func() string {
				return "\nAdd a second redirect URI at the identity provider:\n  https://" + c.authority() +
					login.PathCallback
			}},
		{flag: "--console-admin", prompt: "First administrator", answer: &c.Admin, check: in.checkConsoleAdmin,
			help: always("Who gets the owner role in the console? An email address that the provider has " +
				"verified, or group:NAME.\nUse a group if users can edit their own address.")},
		{flag: "--console-cert", prompt: "Console certificate file", answer: &c.CertFile,
			check: in.checkConsoleCertificate, suggest: always(SelfSigned),
			help: always("The console needs its own certificate, because every proxy has the applications' keys.\n" +
				"With " + SelfSigned + ", setup generates one, and browsers warn until you trust or replace it.")},
		in.consoleKeyQuestion(),
	}
}

func (in *Interview) consoleKeyQuestion() question {
	c := &in.plan.Console
	return question{flag: "--console-key", prompt: "Console key file", answer: &c.KeyFile,
		check: in.checkConsoleKey,
		skip:  func() bool { return c.CertFile == SelfSigned || c.CertFile == "" && in.Ask == nil }}
}

// askConsole configures the console on a joining node. The mesh already has the console's host name and
// administrators.
func (in *joinInterview) askConsole(ctx context.Context) error {
	c := &in.Console
	if !c.Enabled {
		return nil
	}
	if !in.has(keyring.RoleControl) {
		return fault.New(fault.Invalid, "only control nodes serve the console: omit the console's flags, and do "+
			"not keep its key on this machine")
	}
	if err := in.checkConsoleListener(ctx); err != nil {
		return err
	}

	err := in.ask(ctx, question{flag: "--console-cert with --console-key", prompt: "Console certificate file",
		answer: &c.CertFile, check: in.checkConsoleCertificate,
		help: always("Copy console.crt and console.key from " + DefaultConfigDir + " on the first node.")})
	if err != nil {
		return err
	}
	return in.ask(ctx, in.consoleKeyQuestion())
}

// checkConsoleListener checks the console's listen address, which defaults to the proxy's host with a
// different port.
func (in *Interview) checkConsoleListener(ctx context.Context) error {
	p, c := in.plan, &in.plan.Console
	if !c.Enabled {
		return nil
	}

	if c.Listen == "" {
		host, _, _ := net.SplitHostPort(p.ListenProxy)
		c.Listen = net.JoinHostPort(host, defaultConsolePort)
		if p.port() == defaultConsolePort {
			c.Listen = net.JoinHostPort(host, alternateConsolePort)
		}
	}

	_, port, _ := net.SplitHostPort(c.Listen)
	if n, err := strconv.ParseUint(port, 10, 16); err != nil || n == 0 {
		return fault.New(fault.Invalid, "--listen-console %.80q: expected HOST:PORT", c.Listen)
	}
	in.checkPort(ctx, "--listen-console", c.Listen)
	return nil
}

// suggestConsoleHost returns the default console host name. It uses a deeper subdomain if the usual name is
// taken or covered by the applications' certificate, such as a wildcard.
func (p *Plan) suggestConsoleHost() string {
	host := "console." + p.domain()
	if host == p.Host || host == p.SignInHost || p.proxiesCover(host) {
		return "console.admin." + p.domain()
	}
	return host
}

func (in *Interview) checkConsoleHost(ctx context.Context) (string, error) {
	p, c := in.plan, &in.plan.Console
	found, err := in.checkName(ctx, &c.Host, "")
	if c.Host == p.Host || c.Host == p.SignInHost {
		return "", fmt.Errorf("proxies serve %s: the console needs a separate host name", c.Host)
	}
	if p.proxiesCover(c.Host) {
		return "", fmt.Errorf("%s covers %s, so any proxy could impersonate the console: choose a name that it "+
			"does not cover, such as %s", p.CertFile, c.Host, p.suggestConsoleHost())
	}
	return found, err
}

// checkConsoleAdmin checks that the administrator will be able to sign in.
func (in *Interview) checkConsoleAdmin(ctx context.Context) (string, error) {
	p, c := in.plan, &in.plan.Console
	// Also accept the Settings syntax.
	c.Admin = strings.ReplaceAll(c.Admin, resource.ConsoleEmailPrefix+p.ProviderName()+"/", "")
	admins, err := c.admins(p.ProviderName())
	if err != nil {
		return "", err
	}
	_, warnings, err := compileWith(func(q *Plan) {
		q.Provider, q.Issuer, q.Console = p.Provider, p.Issuer, *c
	})
	if err != nil {
		return "", err
	}

	if len(admins.Groups) > 0 && in.requestGroupsScope(ctx, true) {
		warnings = append(warnings, groupsScopeRejected)
	}
	if len(warnings) > 0 {
		return "", refusedError{errors.New(strings.Join(warnings, "; "))}
	}
	return in.confirm(ctx, "the console's redirect URI", attempt{console: true}, attempt{host: unregisteredHost})
}

func (c *Console) writeListener(t *text) {
	if c.Enabled {
		t.line("  console: %s  # HTTPS for administrators", quote(c.Listen))
	}
}

func (c *Console) writeSettings(t *text, provider string) error {
	if !c.Enabled {
		return nil
	}
	admins, err := c.admins(provider)
	if err != nil {
		return err
	}

	var owners []string
	for _, email := range admins.Emails {
		owners = append(owners, resource.ConsoleEmailPrefix+provider+"/"+email)
	}
	owners = append(owners, admins.Groups...)

	t.line("console:")
	t.line("  hosts: [%s]", quote(c.Host))
	if c.Port() != defaultConsolePort {
		t.line("  port: %s", c.Port())
	}
	t.line("  owners: %s  # the other roles are operators and viewers", list(owners))
	t.line("  command_line: false  # true enables iapmesh admin login, with which owners can also issue keys")
	return nil
}
