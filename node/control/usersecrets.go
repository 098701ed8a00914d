package control

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/grants/webhook"
	"github.com/iapmesh/iapmesh/node/control/secrets"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/control/txn/receipt"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/storedcert"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

type regionSecretServer struct {
	iapmeshv1.UnimplementedRegionSecretServiceServer
	*Controller
}

// SetRegionSecret implements RegionSecretService.
func (s *regionSecretServer) SetRegionSecret(
	ctx context.Context, req *iapmeshv1.SetRegionSecretRequest,
) (*iapmeshv1.SetRegionSecretResponse, error) {
	secret, err := secrets.NameOf(req.Secret)
	if err != nil {
		return nil, err
	}
	at, findings, err := s.setSecret(ctx, secrets.Value{Secret: secret, Bytes: req.Value, Force: req.Force})
	if err != nil {
		return nil, err
	}
	return &iapmeshv1.SetRegionSecretResponse{Rollout: s.Rollout(at),
		Warnings: finding.Texts(findings), Findings: findings}, nil
}

// DeleteRegionSecret implements RegionSecretService.
func (s *regionSecretServer) DeleteRegionSecret(
	ctx context.Context, req *iapmeshv1.DeleteRegionSecretRequest,
) (*iapmeshv1.DeleteRegionSecretResponse, error) {
	secret, err := secrets.NameOf(req.Secret)
	if err != nil {
		return nil, err
	}
	at, err := s.deleteSecret(ctx, txn.Caller(ctx), secret)
	if err != nil {
		return nil, err
	}
	return &iapmeshv1.DeleteRegionSecretResponse{Rollout: s.Rollout(at)}, nil
}

// setSecret stores a secret for the caller, and returns warnings about it.
func (c *Controller) setSecret(ctx context.Context, v secrets.Value) (store.Revision, finding.List, error) {
	before := c.Source.Load()
	at, err := c.Secrets.SetValue(ctx, txn.Caller(ctx), v)
	if err != nil {
		return at, nil, err
	}
	return at, c.warningsOfSet(before, v.Secret), nil
}

// warningsOfSet returns warnings for an administrator who has just set a secret.
func (c *Controller) warningsOfSet(before *state.View, secret secrets.Name) (out finding.List) {
	v := c.Source.Load()
	s, object := v.Keyring, diag.Secret.Ref(secret.Name)
	for _, g := range v.Config.TemporaryGroups {
		if g.Webhook.Secret == secret.Name {
			out = append(out, c.webhookWarning(s, g)...)
		}
	}
	slices.SortFunc(out, byText)

	isCertificate := slices.Contains(storedcert.Named(v.Config.Settings), secret.Name)
	if !isCertificate && isAlsoShared(feature.Union(copiesOf(s)[secret.Name], []string{secret.Group})) {
		out = append(out, finding.New(diag.FindingSecretShared, alsoShared(secret.Name), object))
	}
	out = append(out, storedcert.ReviewWrite(before.Keyring, v, c.Secrets.Member, secret.Group, secret.Name)...)

	region, selector := keyring.RegionOfGroup(secret.Group)
	if region != "" && proxyGroups(s)[secret.Group] == nil {
		text := fmt.Sprintf("region %s has no proxy with the route selector %q: the secret is used "+
			"when one joins. \"iapmesh get recipient-groups\" lists the regions and selectors", region, selector)
		out = append(out, finding.New(diag.FindingUnknownRegion, text, object, diag.Region.Ref(region)))
	}
	return out
}

// copiesOf maps the name of each user-defined secret to the recipient groups that have a copy of it.
func copiesOf(s *keyring.Snapshot) map[string][]string {
	out := map[string][]string{}
	for _, secret := range s.Secrets {
		if name, ok := strings.CutPrefix(secret.Name, keyring.UserSecret("")); ok {
			out[name] = append(out[name], secret.RecipientGroup)
		}
	}
	return out
}

func isAlsoShared(groups []string) bool {
	return len(groups) > 1 && slices.Contains(groups, keyring.GroupProxies)
}

func alsoShared(name string) string {
	return fmt.Sprintf("secret %s is set both for a region and for all regions, and every proxy can decrypt "+
		"the global copy: delete it with \"iapmesh delete secret %[1]s\"", name)
}

// proxyGroups maps the recipient group of each region and route selector to one of its trusted proxies.
func proxyGroups(s *keyring.Snapshot) map[string]*keyring.Node {
	out := map[string]*keyring.Node{}
	for _, n := range s.Nodes {
		if n.Trusted() && n.HasRole(keyring.RoleProxy) {
			out[keyring.AssertionGroup(n.Region, n.RouteSelector)] = n
		}
	}
	return out
}

// groupsLacking returns the recipient groups in which resource d needs the named secret but lacks it. The
// have argument lists the groups that hold a copy. A route needs the secret only on the proxies that connect
// to its application, as determined by planUpstreams in node/proxy. The copy for all regions cannot be used
// in a private region, or as the password of a role. A stored certificate needs only one copy, because it may
// be restricted to some regions.
func groupsLacking(s *keyring.Snapshot, d resource.Document, name string, have []string) (groups []string) {
	route, ok := d.Spec.(*resource.Route)
	settings, _ := d.Spec.(*resource.Settings)
	shared, private := slices.Contains(have, keyring.GroupProxies), false
	switch {
	case !ok && shared, len(have) > 0 && slices.Contains(storedcert.Named(settings), name):
		return nil
	case !ok:
		return []string{keyring.GroupProxies}
	}

	role := slices.Contains(slices.Collect(maps.Values(route.AccountSecrets())), name)
	forAll := role || slices.Contains(slices.Collect(maps.Values(route.SecretHeaders)), name)
	for group, n := range proxyGroups(s) {
		if route.Selected(n.RouteSelector) && !slices.Contains(have, group) && (n.Private || role || !shared) &&
			slices.ContainsFunc(route.Upstreams, func(u resource.Upstream) bool {
				return (forAll || u.ClientCertificate.Secret == name) &&
					(u.Region == n.Region || u.Region == "" && !n.Private)
			}) {
			groups, private = append(groups, group), private || n.Private
		}
	}

	if len(have) == 0 && !private && !role {
		return []string{keyring.GroupProxies}
	}
	slices.Sort(groups)
	return groups
}

// secretWarnings warns about secrets that docs need but that are missing, and about regional secrets that
// also have a copy for all regions.
func secretWarnings(s *keyring.Snapshot, docs map[resource.Ref]resource.Document) (out finding.List) {
	copies := copiesOf(s)
	for ref, d := range docs {
		for _, name := range slices.Compact(slices.Sorted(slices.Values(namedSecrets(d)))) {
			if name == "" {
				continue
			}

			objects := []string{finding.Object(ref.String()), diag.Secret.Ref(name)}
			// Regions without a certificate of their own need the copy for all regions.
			settings, _ := d.Spec.(*resource.Settings)
			if isAlsoShared(copies[name]) && !slices.Contains(storedcert.Named(settings), name) {
				out = append(out, finding.New(diag.FindingSecretShared, ref.String()+": "+alsoShared(name), objects...))
			}
			for _, group := range groupsLacking(s, d, name, copies[name]) {
				scope := ""
				if region, _ := keyring.RegionOfGroup(group); region != "" {
					scope = " for proxies in " + region + " that connect to the application"
				} else if len(copies[name]) > 0 {
					scope = " for all regions"
				}
				text := fmt.Sprintf("%s: there is no secret %s%s: set it with \"%s\"", ref,
					name, scope, phrase.SetSecret(secrets.Name{Group: group, Name: name}.String()))
				out = append(out, finding.New(diag.FindingSecretMissing, text, objects...))
			}
		}
	}
	return out
}

// webhookWarnings warns about the temporary groups in docs whose webhook has no usable URL.
func (c *Controller) webhookWarnings(
	s *keyring.Snapshot, docs map[resource.Ref]resource.Document,
) (out finding.List) {
	for _, d := range docs {
		if g, ok := d.Spec.(*resource.TemporaryGroup); ok {
			out = append(out, c.webhookWarning(s, g)...)
		}
	}
	return out
}

func (c *Controller) webhookWarning(s *keyring.Snapshot, g *resource.TemporaryGroup) finding.List {
	if err := webhook.CheckURL(c.Secrets.Member, s, g.Webhook); err != nil {
		return finding.About(diag.FindingWebhookURL, g.Ref(), err.Error())
	}
	return nil
}

// DeleteSecret deletes a secret that an administrator has set for all regions. It returns Conflict if a
// resource refers to the secret, unless the regions that need it have their own copies.
func (c *Controller) DeleteSecret(ctx context.Context, by, name string) (store.Revision, error) {
	return c.deleteSecret(ctx, by, secrets.Name{Group: keyring.GroupProxies, Name: name})
}

func (c *Controller) deleteSecret(
	ctx context.Context, by string, secret secrets.Name,
) (store.Revision, error) {
	name := secret.Name
	return c.Act(ctx, "delete secret "+name, func(t *txn.Tx) error {
		s, path := t.View.Keyring, state.SecretPath(secret.Group, keyring.UserSecret(name))
		others := slices.DeleteFunc(copiesOf(s)[name], func(group string) bool { return group == secret.Group })
		if have, err := t.Get(path); err != nil || have == nil {
			where := keyring.RegionFlags(keyring.RegionOfGroup(secret.Group))
			if len(others) > 0 {
				where += fmt.Sprintf(", but there is \"%s\"", secrets.Name{Group: slices.Min(others), Name: name})
			}
			return cmp.Or(err, fault.About(fault.New(fault.NotFound, "there is no secret %.80q%s", name, where),
				diag.Secret.Ref(name)))
		}

		m, err := t.Manifest()
		if err != nil {
			return err
		}
		docs, err := c.documents(ctx, m, func(resource.Ref) bool { return false })
		if err != nil {
			return err
		}

		for ref, d := range docs {
			if !slices.Contains(namedSecrets(d), name) {
				continue
			}
			before := groupsLacking(s, d, name, append(slices.Clip(others), secret.Group))
			for _, group := range groupsLacking(s, d, name, others) {
				switch region, _ := keyring.RegionOfGroup(group); {
				case slices.Contains(before, group): // this group could not use the deleted copy anyway
				case region != "":
					return fault.WithCode(fault.New(fault.Conflict, "secret %s: %s refers to it, and proxies in %s "+
						"connect to the application: change or delete that resource first", name, ref, region), diag.ErrorInUse,
						diag.Secret.Ref(name), diag.Resource(ref.Kind).Ref(ref.Name))
				default:
					return fault.WithCode(fault.New(fault.Conflict,
						"secret %s: %s refers to it: change or delete that resource first", name, ref), diag.ErrorInUse,
						diag.Secret.Ref(name), diag.Resource(ref.Kind).Ref(ref.Name))
				}
			}
		}

		if err := c.checkCertificateInUse(t, secret); err != nil {
			return err
		}

		t.Delete(path)
		t.Record(action.DeleteSecret, by, secret.AddTo(map[string]string{}))
		receipt.Complete(ctx)
		return nil
	})
}

// checkCertificateInUse returns Conflict if a proxy would have no certificate for a host without this copy of
// a secret.
func (c *Controller) checkCertificateInUse(t *txn.Tx, secret secrets.Name) error {
	lost := c.Secrets.LostHosts(t, secret, nil)
	if len(lost) == 0 {
		return nil
	}

	err := fault.New(fault.Conflict, "secret %s: proxies have no other certificate for %s: store one for their "+
		"region first", secret, phrase.Some(lost, 3))
	return fault.WithCode(err, diag.ErrorInUse, diag.Secret.Ref(secret.Name))
}
