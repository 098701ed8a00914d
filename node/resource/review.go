package resource

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/keypair"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/internal/text/spelling"
	"github.com/iapmesh/iapmesh/policy"
)

// Review makes the checks that a stored resource may fail, because an older release took it. Every new check
// belongs here: one in validate or Compile would keep a node from loading what is stored.
//
// docs are those that c was compiled from. The problems of changed resources are the error (Invalid); those
// of the others are warnings, as is all that is only unlikely. known are users who have signed in, if any.
func (c *Configuration) Review(
	docs []Document, changed func(Ref) bool, known []identity.Identity,
) (warnings []string, err error) {
	return c.ReviewChange(Change{Docs: docs, Changed: changed, Known: known})
}

// Change has the arguments of [Configuration.Review], and what only the leader knows.
type Change struct {
	Docs    []Document
	Changed func(Ref) bool
	Known   []identity.Identity
	Before  *Configuration // nil: all that a changed resource has is new
	Now     time.Time      // zero: no rule has ended
	Again   bool           // also doubt the spelling of names in resources that have not changed
}

// ReviewChange is Review, but it refuses a value of a deny or forbid only if the change adds it.
func (c *Configuration) ReviewChange(ch Change) (warnings []string, err error) {
	findings, err := c.ReviewFindings(ch)
	return finding.Texts(findings), err
}

// ReviewFindings is [Configuration.ReviewChange] with structured results.
func (c *Configuration) ReviewFindings(ch Change) (finding.List, error) {
	return c.ReviewContext(context.Background(), ch)
}

// ReviewContext is [Configuration.ReviewFindings] with a context. If ctx ends, it finishes the resource that
// it is analyzing, and returns no findings and an Unavailable error.
func (c *Configuration) ReviewContext(ctx context.Context, ch Change) (finding.List, error) {
	docs, changed, known, wrong := ch.Docs, ch.Changed, ch.Known, map[nameIn]bool{}
	users, written := c.namesOfUsers(known, docs), spelling.NewKnown(c.AnyCase()...)
	verdicts, groupless := map[spelling.Name]verdict{}, c.groupless()
	out, errs := c.reviewOperations(changed)
	out = slices.Concat(out, findingsOf(diag.FindingProviderMismatch, c.entraACRWarnings()),
		findingsOf(diag.FindingSSHSettings, slices.Concat(c.addressClaimWarnings(), c.reviewSSH(ch))),
		findingsOf(diag.FindingConsoleAccess, append(c.reviewConsole(ch), reviewEditorGroups(c, ch)...)))

	docs = slices.Clone(docs)
	slices.SortFunc(docs, func(a, b Document) int { return a.Ref().Compare(b.Ref()) })
	for _, d := range docs {
		if ctx.Err() != nil {
			break
		}

		warn := func(code string, texts ...string) { out = append(out, finding.About(code, d.Ref(), texts...)...) }
		found := d.pemMistakes()
		if r, ok := d.Spec.(*Route); ok {
			switch err := r.checkOneServer(); {
			case err == nil:
			case r.mixesUpServers():
				found = append(found, err)
			default:
				warn(diag.FindingSSHSettings, err.Error())
			}
			warn(diag.FindingNameSuspect, slices.Concat(r.unknownServers(), r.unknownAccounts())...)
			warn(diag.FindingNotice, r.impossiblePorts()...)
		}

		named := mentions(d.Spec)
		for _, m := range named {
			if m.Kind == spelling.Group && c.IsTemporary(m.Text) {
				if err := c.CheckTemporary(m.Text); err != nil {
					found = append(found, diag.InField(m.field, err))
				}
				continue
			}
			v, seen := verdicts[m.Name]
			if !seen {
				v = c.judge(m, users, written)
				verdicts[m.Name] = v
			}
			if v.err != nil {
				found = append(found, diag.InField(m.field, v.err))
				wrong[nameIn{d.Ref(), m.Text}] = true
				continue
			}
			doubt := cmp.Or(c.doubt(d.Spec, m), v.doubt, m.personAsGroup(d.Spec, users))
			if doubt == "" && (ch.Again || changed(d.Ref())) {
				doubt = m.Typo(users)
			}
			if doubt != "" {
				warn(diag.FindingNameSuspect, m.field+": "+doubt)
			}
		}
		warn(diag.FindingProviderMismatch, c.providerWarnings(d.Spec, named, groupless)...)

		for _, problem := range found {
			if changed(d.Ref()) {
				errs = append(errs, diag.At(d.Ref().String(), problem))
			} else {
				warn(diag.FindingInvalidResource, fmt.Sprintf("%v (apply refuses to create or change the resource "+
					"until this is corrected)", problem))
			}
		}
	}

	doubts, refusals := c.reviewSlips(ctx, ch, wrong)
	if err := ctx.Err(); err != nil {
		return nil, fault.New(fault.Unavailable, "review the configuration: %w", err)
	}
	return append(out, doubts...), fault.Wrap(fault.Invalid, errors.Join(append(errs, refusals...)...))
}

// namesOfUsers returns the users' names, as far as a review of the documents needs them.
func (c *Configuration) namesOfUsers(users []identity.Identity, docs []Document) *spelling.Known {
	if len(users) == 0 {
		return spelling.NewKnown(c.AnyCase()...)
	}

	var mentioned []spelling.Name
	for _, d := range docs {
		for _, m := range mentions(d.Spec) {
			mentioned = append(mentioned, m.Name)
		}
	}

	known := spelling.NewKnownFor(mentioned, c.AnyCase()...)
	for _, who := range users {
		known.AddUser(who.Subject, who.Email, who.Groups)
	}
	return known
}

// impossiblePorts warns about upstreams to which no proxy can connect.
func (r *Route) impossiblePorts() (warnings []string) {
	for i, u := range r.Upstreams {
		at, err := url.Parse(u.URL)
		if err != nil || at.Port() == "" {
			continue
		}
		if port, err := strconv.ParseUint(at.Port(), 10, 16); err != nil || port == 0 {
			warnings = append(warnings, element("upstreams", i)+".url: the port must be between 1 and 65535")
		}
	}
	return warnings
}

// privateKey finds one in canonical JSON, with the name of its field.
var privateKey = lazy.MustCompile(`"([\w-]{1,128})":\[?"(?:[^"\\]|\\.)*-----BEGIN [A-Z0-9 ]*PRIVATE KEY`)

// pemMistakes finds private keys, and certificates that would be left out.
func (d Document) pemMistakes() []error {
	var p problems
	if bytes.Contains(d.JSON, []byte("PRIVATE KEY")) { // the expression is slow
		for _, m := range privateKey.Compiled().FindAllSubmatch(d.JSON, -1) {
			p.at(string(m[1]), " contains a private key: include only certificates. The configuration is not secret "+
				"and old revisions are kept, so replace the key if it was ever applied")
		}
	}
	check := func(field, text string) {
		if why := keypair.Unreadable([]byte(text)); why != "" {
			p.at(field, ": %s", why)
		}
	}
	switch s := d.Spec.(type) {
	case *Route:
		for i, u := range s.Upstreams {
			check(fmt.Sprintf("upstreams[%d].ca", i), u.CA)
		}
	case *IdentityProvider:
		check("oidc.ca", s.OIDC.CA)
		check("saml.ca", s.SAML.CA)
	case *Service:
		for i, t := range s.Tokens {
			check(fmt.Sprintf("tokens[%d].ca", i), t.CA)
		}
	case *Settings:
		if s.ACME != nil {
			check("acme.ca", s.ACME.CA)
		}
	}
	return p
}

// noCertificate is the problem of a field ca that has no certificate.
func noCertificate(field, text string) error {
	return diag.FieldError(field, ": %s",
		strings.TrimSuffix("no PEM certificate found: "+keypair.Unreadable([]byte(text)), ": "))
}

// mention is a name, and the field that has it.
type mention struct {
	spelling.Name
	field string
}

// provider is that of a user or group; empty for other names, and for the groups of services.
func (m mention) provider() string {
	provider, _, _ := strings.Cut(m.Text, "/")
	if m.Kind != spelling.Group && m.Kind != spelling.User || provider == identity.ServiceProvider {
		return ""
	}
	return provider
}

// mentions lists all places where a resource names somebody.
func mentions(spec Spec) (all []mention) {
	add := func(field string, kind spelling.Kind, texts []string) {
		for _, text := range texts {
			all = append(all, mention{spelling.Name{Kind: kind, Text: text}, field})
		}
	}
	rules := func(list string, items []policy.Item) {
		for i, it := range items {
			at := element(list, i)
			add(at, spelling.Group, it.Groups)
			add(at, spelling.User, it.Users)
			add(at, spelling.Email, it.Emails)
			add(at, spelling.Domain, it.Domains)
		}
	}
	switch s := spec.(type) {
	case *Route:
		rules("allow", s.Allow)
		rules("deny", s.Deny)
	case *Policy:
		for _, name := range spelling.InCedar(s.Cedar) {
			all = append(all, mention{name, "cedar"})
		}
	case *Settings:
		all = append(all, roleMentions("console.viewers", s.Console.Viewers)...)
		all = append(all, roleMentions("console.operators", s.Console.Operators)...)
		all = append(all, roleMentions("console.owners", s.Console.Owners)...)
	case *Zone:
		if s.Editors != nil {
			all = roleMentions("editors.groups", s.Editors.Groups)
		}
	case *TemporaryGroup:
		add("requesters", spelling.Group, s.Requesters)
		add("approvers", spelling.Group, s.Approvers)
	case *Service:
		for i, t := range s.Tokens {
			for _, claim := range slices.Sorted(maps.Keys(t.Claims)) {
				add(fmt.Sprintf("tokens[%d].claims.%s", i, claim), spelling.Claim, t.Claims[claim])
			}
		}
	}
	return all
}

// verdict is what is wrong or unlikely about a name, wherever it stands.
type verdict struct {
	err   error
	doubt string
}

// judge also adds the name to those that are written, unless it is wrong.
func (c *Configuration) judge(m mention, users, written *spelling.Known) verdict {
	if err := c.checkName(m, users); err != nil {
		return verdict{err: err}
	}
	doubt := cmp.Or(m.Doubt(users), m.writtenOtherwise(users, written))
	written.Add(m.Kind, m.Text)
	return verdict{doubt: doubt}
}

// checkName refuses what cannot be a name, unless a user really has it, and a provider that the mesh does not
// have. While it has none, nobody can sign in, and the provider may follow: that is left to doubt.
func (c *Configuration) checkName(m mention, users *spelling.Known) error {
	if err := m.Check(); err != nil && !users.Has(m.Name) {
		return err
	}
	provider := m.provider()
	if provider == "" || len(c.Providers) == 0 || c.Providers[provider] != nil {
		return nil
	}
	return fault.New(fault.NotFound, "%s: there is no IdentityProvider %.80q%s", m.Name, provider,
		names.Suggest(provider, slices.Sorted(maps.Keys(c.Providers))))
}

// doubt says why a name is unlikely in this resource, or with its provider.
func (c *Configuration) doubt(spec Spec, m mention) string {
	provider := m.provider()
	if provider != "" && c.Providers[provider] == nil {
		return fmt.Sprintf("%s: there is no IdentityProvider %.80q", m.Name, provider)
	}
	if r, ok := spec.(*Route); ok && strings.HasPrefix(m.field, "allow") { // reviewSlips has the denies
		if len(r.IdentityProviders) > 0 && provider != "" && !r.Takes(provider) { // see also missingProvider
			return fmt.Sprintf("%s: it matches nobody, because %s is not among the route's identity_providers",
				m.Name, provider)
		}
	}
	if p := c.Providers[provider]; p != nil && m.Kind == spelling.Group {
		return p.doubtSplit(m.Name)
	}
	return ""
}

// writtenOtherwise doubts a group that the configuration spells in two ways.
func (m mention) writtenOtherwise(users, written *spelling.Known) string {
	if other := written.Alike(m.Name); m.Kind == spelling.Group && other != "" && !users.Has(m.Name) {
		return fmt.Sprintf("%s: the configuration also has %+.120q, which is a different group", m.Name, other)
	}
	return ""
}

// personAsGroup warns about a route's group that is a known user's address, and has no known members.
func (m mention) personAsGroup(spec Spec, users *spelling.Known) string {
	_, isRoute := spec.(*Route)
	if !isRoute || m.Kind != spelling.Group || users.Has(m.Name) || users.AccountOf(m.Name) == "" {
		return ""
	}

	_, address, _ := strings.Cut(m.Text, "/")
	return fmt.Sprintf("%s: no known user is in this group: for the person, use emails: [%s]", m.Name, address)
}
