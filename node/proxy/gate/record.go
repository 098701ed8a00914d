package gate

import (
	"encoding/hex"
	"fmt"
	"maps"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/policy"
)

// RefusalRecord returns the audit record for a request that its protocol refuses, using what is known so far.
// r.View and r.Route may be nil.
func (g *Gate) RefusalRecord(r *Request, cause string) audit.Record {
	var rec audit.Record
	g.describe(&rec, r, audit.Deny, g.cfg.Now())
	addDetail(&rec, diag.DetailCause, cause)
	return rec
}

// describe fills in rec as the record of a decision about a request.
func (g *Gate) describe(rec *audit.Record, r *Request, decision string, now time.Time) {
	*rec = audit.Record{
		Kind: audit.KindDecision, Time: now, RequestID: r.ID, TraceID: r.TraceID, Method: r.Method, Host: r.Host,
		Path: r.Path.Clean, Decision: decision, Region: g.cfg.Region, Detail: maps.Clone(r.Detail),
	}
	if r.Caller.Source.IsValid() {
		rec.SourceIP = r.Caller.Source.String()
	}
	if port, ok := strings.CutPrefix(r.Path.Clean, resource.TunnelPrefix); ok && r.Method == MethodConnect {
		rec.Host, rec.Path = r.Host+":"+port, ""
	}

	if r.Route != nil {
		rec.Route = r.Route.Name
		if r.Route.IsFleet() {
			addDetail(rec, "server", policy.ServerOf(r.Host))
		}
	}
	if via := r.Caller.Via; via != nil {
		addDetail(rec, "from_node", via.Name)
	}

	addDetail(rec, "tool", r.Op.Tool)
	// For a denial, also record the tool in r.Unless, because the explain command needs it to reevaluate the
	// decision.
	if decision == audit.Deny {
		addDetail(rec, "tool", r.Unless.Tool)
	}
	if r.Op.NotMCP {
		addDetail(rec, "not_mcp", "yes")
	}
	addDetail(rec, "account", r.Op.Account)
	addDetail(rec, "database", r.Op.Database)

	if r.View == nil {
		return
	}

	rec.Manifest, rec.Revision = g.manifestOf(r.View.Config), audit.Revision(r.View.Revision)
	if r.Caller.Forwarding.Present() && r.View.Config.Policy.ReadsSourceIP(rec.Route) {
		addDetail(rec, diag.DetailForwardedFor, r.Caller.Forwarding.String())
	}

	s := r.Caller.Session
	if s == nil && decision == audit.Deny {
		s = r.Caller.Foreign
	}
	if s != nil {
		rec.Actor = audit.Actor{
			Subject: s.Identity.Subject, Email: s.Identity.Email, SessionID: s.ID,
			MintingProvisioningKey: s.MintingKey, MintingNode: s.MintingNode, SigningKID: s.KID,
		}
	}

	if s != nil && r.Route != nil && r.Route.MCP != nil {
		addDetail(rec, "client", clientOf(s))
	}
	if s != nil && namesSignIn(r, &s.Identity, decision) {
		for name, value := range s.Identity.SignInDetail() {
			addDetail(rec, name, value)
		}
	}

	if s != nil && decision == audit.Deny {
		rec.Actor.Groups = namedGroups(r.View.Config.Policy, s)
		rec.Actor.SignedInAt, rec.Actor.CheckedAt = s.SignedInAt, s.CheckedAt
		if s.Identity.GroupsUnknown {
			addDetail(rec, diag.DetailGroupsUnknown, "yes")
		}
		if s.Identity.GroupsCause != "" && len(r.View.Config.Policy.Groups(s.Identity.Provider())) > 0 {
			addDetail(rec, diag.DetailGroupsCause, s.Identity.GroupsCause)
		}
	}

	if node := r.View.Keyring.Nodes[g.cfg.Node]; node != nil {
		rec.Actor.ProvisioningKey = node.ProvisioningKey
	}
}

// namesSignIn reports whether a record should include the authentication class and device of the user's
// sign-in. Some providers set a class on every sign-in, so to avoid overhead, a class alone counts only for a
// denial or on a route that requires a class.
func namesSignIn(r *Request, who *identity.Identity, decision string) bool {
	if who.Device != nil {
		return true
	}
	return len(who.ACR) > 0 &&
		(decision == audit.Deny || r.Route != nil && len(r.View.Config.Policy.Demands(r.Route.Name).ACR) > 0)
}

// clientOf returns the name of the client that calls an MCP server.
func clientOf(s *session.Session) string {
	switch {
	case s.Client != "":
		return s.Client
	case s.Identity.Provider() == identity.ServiceProvider:
		return s.Identity.Subject
	}
	return "iapmesh token"
}

// addTo adds the verdict's reasons and inputs to the record of a decision.
func (v *verdict) addTo(rec *audit.Record, r *Request) {
	rec.Destination, rec.Reason, rec.Policies, rec.ViewAgeMS = r.Upstream, v.Reason, v.Policies, -1
	if v.age >= 0 {
		rec.ViewAgeMS = v.age.Milliseconds()
	}

	paths := r.paths()
	for i, path := range paths[1:] {
		addDetail(rec, target.RecordedPaths[i], path)
	}
	for i, path := range [...]target.Path{r.Path, r.MovesTo} {
		if r.Route != nil && path.Raw != "" && path.Ambiguous(r.Route) {
			addDetail(rec, target.RecordedRawPaths[i], path.Raw)
		}
	}

	addDetail(rec, diag.DetailCause, v.cause())
	addDetail(rec, "policy_errors", strings.Join(v.Errors, "; "))
	addDetail(rec, "nearest_policy", v.nearest)
	addDetail(rec, "missing", v.missing)
	addMemberships(rec, v.held)
}

// addDetail sets a detail of a record, unless value is empty.
func addDetail(rec *audit.Record, name, value string) {
	switch {
	case value == "":
	case rec.Detail == nil:
		rec.Detail = map[string]string{name: value}
	default:
		rec.Detail[name] = value
	}
}

// maxGroups is the maximum number of groups in a record.
const maxGroups = 32

// namedGroups returns the user's groups that policies refer to, followed by a count of the remaining groups.
func namedGroups(policies *policy.Set, s *session.Session) (out []string) {
	for _, group := range s.Identity.Groups {
		if len(out) < maxGroups && policies.Names(group) {
			out = append(out, group)
		}
	}
	if more := len(s.Identity.Groups) - len(out); more > 0 {
		out = append(out, fmt.Sprintf("…+%d", more))
	}
	return out
}

// manifest caches the hex encoding of a configuration's digest for audit records.
type manifest struct {
	digest [32]byte
	text   string
}

func (g *Gate) manifestOf(c *resource.Configuration) string {
	m := g.manifest.Load()
	if m == nil || m.digest != c.Digest {
		m = &manifest{c.Digest, hex.EncodeToString(c.Digest[:])}
		g.manifest.Store(m)
	}
	return m.text
}
