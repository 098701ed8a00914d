package resource

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/internal/text/spelling"
	"github.com/iapmesh/iapmesh/policy"
)

// PersonalAccounts specifies how a user's own account name is derived. Rules refer to that account as
// policy.OwnAccount.
type PersonalAccounts struct {
	// Provider is the identity provider whose users have personal accounts. Users of other providers have none.
	Provider string `json:"provider" yaml:"provider"`
	// Exactly one of Domain and Claim must be set. With Domain, the user ana@DOMAIN has the account ana. With
	// Claim, the account name comes from that OpenID Connect claim or SAML attribute.
	Domain string `json:"domain,omitempty" yaml:"domain"`
	Claim  string `json:"claim,omitempty" yaml:"claim"`
	// SystemAccounts lists additional names that can never be a personal account. A trailing * matches a
	// prefix.
	SystemAccounts []string `json:"system_accounts,omitempty" yaml:"system_accounts"`
}

// systemAccounts lists the accounts of operating systems, cloud images and common servers. Adding a name
// could take away a user's account in an upgrade. The list is never modified at run time.
var systemAccounts = strings.Fields(`
	root toor admin administrator adm operator wheel sudo superuser daemon bin sys sync games man lp mail news
	uucp proxy backup list irc gnats halt shutdown ftp guest nobody nfsnobody sshd syslog messagebus dbus
	polkitd chrony ntp rpc rpcuser sssd tss lxd systemd-*
	ubuntu debian centos fedora rocky almalinux alpine arch core ec2-user ssm-user cloud-user azureuser opc
	bitnami vagrant pi
	www www-data apache httpd nginx tomcat postgres mysql oracle redis mongodb postfix postmaster git
	gitlab-runner jenkins docker ansible deploy nagios zabbix prometheus iapmesh`)

// personalName matches valid personal account names. It is stricter than any operating system, because some
// treat Root as root, a number as a user ID, or _apt as a system account.
var personalName = lazy.MustCompile(`^[a-z][a-z0-9._-]{0,31}$`)

// manyTenants matches the multi-tenant Entra ID issuers, which accept accounts from any organization.
var manyTenants = lazy.MustCompile(
	`^https://login\.[^/]*microsoftonline\.[^/]+/(common|organizations)(/|$)`)

// maxAccountClaims limits how many different claims of one provider usernames and personal accounts can
// use. Sessions carry these claims.
//
// A session stores each value under its claim's name, so a route that switches to another claim cannot pick
// up the value of the old claim.
const maxAccountClaims = 4

func (r *Route) personalAccounts() *PersonalAccounts {
	if r.SSH == nil {
		return nil
	}
	return r.SSH.PersonalAccounts
}

// HasPersonalAccounts reports whether rules can grant policy.OwnAccount.
func (r *Route) HasPersonalAccounts() bool { return r.personalAccounts() != nil }

// AccountsInRules returns Accounts, plus policy.OwnAccount if the route has personal accounts.
func (r *Route) AccountsInRules() []string {
	if !r.HasPersonalAccounts() {
		return r.Accounts()
	}
	return append(slices.Clone(r.Accounts()), policy.OwnAccount)
}

// OwnAccount returns a user's personal account, or the reason why they have none.
func (r *Route) OwnAccount(who *identity.Identity) (name, why string) {
	p := r.personalAccounts()
	switch {
	case p == nil:
		return "", "the route has no ssh.personal_accounts"
	case who.Provider() != p.Provider:
		return "", "only users of " + p.Provider + " have one"
	case p.Claim != "":
		if name = who.Claims[p.Claim]; name == "" {
			return "", "their sign-in has no claim " + p.Claim + " with one short text"
		}
	default:
		var domain string
		if name, domain, _ = strings.Cut(spelling.Lower(who.Email), "@"); domain != p.Domain {
			return "", "they have no verified address at " + p.Domain
		}
	}

	if why := r.refusesOwnName(name); why != "" {
		return "", why
	}
	return name, ""
}

// refusesOwnName returns the reason why name cannot be a personal account, or "" if it can.
func (r *Route) refusesOwnName(name string) string {
	switch p := r.personalAccounts(); {
	case p == nil:
		return "the route has no ssh.personal_accounts"
	case !personalName.MatchString(name):
		return fmt.Sprintf("%+.64q cannot be the name of one", name)
	case namesAccount(r.SSH.Accounts, name):
		return name + " is in ssh.accounts"
	case namesAccount(systemAccounts, name), namesAccount(p.SystemAccounts, name):
		return name + " is a system account"
	}
	return ""
}

// namesAccount reports whether one of the patterns matches a lowercase name. A trailing * matches a prefix.
func namesAccount(patterns []string, name string) bool {
	return slices.ContainsFunc(patterns, func(pattern string) bool {
		head, isPrefix := strings.CutSuffix(spelling.Lower(pattern), "*")
		return head == name || isPrefix && strings.HasPrefix(name, head)
	})
}

// OperationOf returns the request's operation as this route's rules see it, with the user's personal account
// replaced by policy.OwnAccount.
func (r *Route) OperationOf(request *policy.Request) policy.Operation {
	op := request.Operation
	op.OwnName = ""
	if op.Account == "" || !r.HasPersonalAccounts() {
		return op
	}
	if name, _ := r.OwnAccount(&request.Principal); op.Account == name || op.Account == policy.OwnAccount {
		op.Account, op.OwnName = policy.OwnAccount, name
	}
	return op
}

// RefusesLogin is like RefusesAccount, but also accepts the user's personal account. The request must already
// have been passed to Address.
func (r *Route) RefusesLogin(request *policy.Request) string {
	op, who := request.Operation, &request.Principal
	why := r.RefusesAccount(op.Account)
	switch {
	case why == "" || !r.HasPersonalAccounts():
		return why
	case op.Account == policy.OwnAccount && (op.OwnName != "" || r.standsForOwners(who)):
		return ""
	}
	name, none := r.OwnAccount(who)
	if op.Account == policy.OwnAccount {
		return "the user has no personal account: " + none
	} else if name == "" {
		return why + ", and the user has no personal account: " + none
	}
	return why + ", and the user's own is " + name
}

// standsForOwners reports whether who is a hypothetical user, such as "anybody in this group", whose known
// attributes do not rule out a personal account. A real user cannot exploit this, because logging in requires
// a real account name.
func (r *Route) standsForOwners(who *identity.Identity) bool {
	p := r.personalAccounts()
	return who.Subject == p.Provider+"/?" &&
		(p.Claim != "" || who.Email == "" || strings.HasSuffix(who.Email, ".invalid"))
}

func (r *Route) validatePersonalAccounts(p *problems) {
	const field = "ssh.personal_accounts"
	own := r.personalAccounts()
	if own == nil {
		return
	}

	for i, item := range r.Allow {
		if len(r.SSH.Accounts) == 0 && !slices.Contains(item.Accounts, policy.OwnAccount) {
			p.at(element("allow", i), " grants no account, because ssh.accounts is empty: add accounts: [%s]",
				policy.OwnAccount)
		}
	}

	if !slices.Contains(r.IdentityProviders, own.Provider) {
		p.at(field+".provider", " %.80q: must be one of the route's identity_providers%s", own.Provider,
			names.Suggest(own.Provider, r.IdentityProviders))
	}
	switch {
	case (own.Domain == "") == (own.Claim == ""):
		p.at(field, ": set either domain or claim")
	case own.Domain != "" && !isOneDomain(own.Domain):
		p.at(field+".domain", " %.80q: must be one domain in lower case, such as example.com", own.Domain)
	case own.Claim != "" && !isOneClaim(own.Claim):
		p.at(field+".claim", " %.80q: must be the name of one claim", own.Claim)
	}

	for _, name := range own.SystemAccounts {
		if !personalName.MatchString(strings.TrimSuffix(name, "*")) {
			p.at(field+".system_accounts", " %+.80q: no personal account can have this name. Use a lowercase name, "+
				"or a prefix ending in *", name)
		}
	}
}

func isOneDomain(s string) bool { return validHost(s) == nil && !strings.HasPrefix(s, "*") }

func isOneClaim(s string) bool {
	return len(s) <= maxClaim && strings.TrimSpace(s) == s && oneLine("", s) == nil
}

// whyNoAccountClaims returns the reason why no claim of the provider can name an account, or "".
func (p *IdentityProvider) whyNoAccountClaims() string {
	switch {
	case p.Preset == GitHub:
		return "GitHub sends no claims"
	case manyTenants.MatchString(p.OIDC.Issuer):
		return "each tenant of " + p.Name + " could choose any name"
	}
	return ""
}

// AccountClaims returns the claims from which usernames and personal accounts are derived. It returns nil for
// a provider that is not part of a Configuration.
func (p *IdentityProvider) AccountClaims() []string {
	if p.accountClaims == "" {
		return nil
	}
	return strings.Split(p.accountClaims, "\n")
}

// noteAccountClaims sets each provider's AccountClaims from its username and from the routes.
func (c *Configuration) noteAccountClaims() (errs []error) {
	// The providers are safe to modify, because withPreset made copies.
	for _, p := range c.Providers {
		p.accountClaims = p.Username.Claim
	}

	for _, r := range c.Routes {
		own := cmp.Or(r.personalAccounts(), &PersonalAccounts{})
		provider := c.Providers[own.Provider]
		if own.Claim == "" || provider == nil || slices.Contains(provider.AccountClaims(), own.Claim) {
			continue
		}

		why := provider.whyNoAccountClaims()
		if len(provider.AccountClaims()) == maxAccountClaims {
			why = fmt.Sprintf("routes can use at most %d claims of one provider, including its username.claim",
				maxAccountClaims)
		}
		if why != "" {
			errs = append(errs, r.Ref().errorf(fault.Invalid, "%w",
				diag.FieldError("ssh.personal_accounts.claim", ": %s", why)))
			continue
		}

		provider.accountClaims = strings.Join(append(provider.AccountClaims(), own.Claim), "\n")
	}
	return errs
}
