package admincmd

import (
	"bytes"
	"cmp"
	"context"
	"crypto/ed25519"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/text/strictyaml"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/confighistory"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func nodesListing(l *listing, resp *iapmeshv1.ListNodesResponse) {
	l.columns = []string{"NAME", "REGION", "ROLES", "STATE", "LAST SEEN", "REASON", "+SINCE", "+CERTIFICATE", "+KEY",
		"+JOINED WITH", "+ID"}
	for _, s := range resp.Nodes {
		n := s.Node
		l.add(s, []string{n.Name, n.Id}, n.Name, n.Region, cli.NodeRolesText(n), membershipCell(s, l.now),
			l.time(s.ReportedAt), cmp.Or(s.Leaving, n.Reason), l.time(n.StateSince), l.time(n.CertificateExpiresAt), n.BoundKey,
			n.ProvisioningKey, n.Id).gone = gone(n)
	}
}

func membersListing(l *listing, resp *iapmeshv1.ListMembersResponse) {
	l.columns = []string{"NAME", "STATE", "REGION", "ROLES", "ADDRESS", "POOL", "+VERSION", "+ID"}
	for _, m := range resp.Members {
		l.add(m, []string{m.Name, m.NodeId}, m.Name, cli.StateCell(m.State), m.Region, cli.RolesText(m.Roles), m.Address, m.Pool, m.Version,
			m.NodeId)
	}
}

func keysListing(l *listing, resp *iapmeshv1.ListKeysResponse) {
	l.columns = []string{"NAME", "STATE", "GRANTS", "USES", "EXPIRES", "ID", "+REGIONS", "+CREATED", "+CREATED BY"}
	for _, k := range resp.Keys {
		grants := cli.GrantsText(k)
		if k.Service != "" {
			grants = "service " + k.Service
		}

		expires := k.ExpiresAt
		if k.GraceUntil != nil && (expires == nil || k.GraceUntil.AsTime().Before(expires.AsTime())) {
			expires = k.GraceUntil
		}

		l.add(k, []string{k.Id, k.Name}, k.Name, cli.StateCell(keyState(k)), grants, cli.UsesText(k), l.time(expires),
			k.Id, strings.Join(k.Regions, ","), l.time(k.CreatedAt), k.CreatedBy)
	}
}

// listSessionKeys lists the signing keys. For table output it requests only a summary, because the table does
// not show every node that lacks a key.
func listSessionKeys(ctx context.Context, c *cli.Context, _ listFilter) (*listing, error) {
	list := func(s iapmeshv1.KeyServiceClient, ctx context.Context, req *iapmeshv1.ListSigningKeysRequest,
		o ...grpc.CallOption,
	) (*iapmeshv1.ListSigningKeysResponse, error) {
		req.Summary = c.Output == "table"
		return s.ListSigningKeys(ctx, req, o...)
	}
	return listBy(list, sessionKeysListing)(ctx, c, listFilter{})
}

func sessionKeysListing(l *listing, resp *iapmeshv1.ListSigningKeysResponse) {
	l.columns = []string{"ID", "TYPE", "STATE", "OWNER", "IN FORCE ON", "SINCE", "+WAITING FOR", "+ROUTES"}
	names := l.nodeNames()
	for _, s := range resp.Keys {
		k := s.Key
		owner := k.Region
		if k.Node != "" {
			owner += "/" + names(k.Node)
		}
		state := cli.StateCell(cli.EnumText(k.State))
		if k.RotateRequested {
			state.Text += ", rotating"
		}
		l.add(s, []string{k.Kid}, k.Kid, cli.EnumText(k.Kind), state, owner, inForceOn(s.Rollout),
			l.time(k.StateSince), strings.Join(nodesBehind(s.Rollout), ","), k.RouteSelector)
	}
}

func authoritiesListing(l *listing, resp *iapmeshv1.ListAuthoritiesResponse) {
	l.columns = []string{"SERIAL", "STATE", "IN FORCE ON", "EXPIRES", "STILL USED BY", "+WAITING FOR", "+SINCE", "+PIN"}
	for _, s := range resp.Authorities {
		a := s.Authority
		l.add(s, []string{a.GetSerial()}, a.GetSerial(), cli.StateCell(cli.EnumText(a.GetState())), inForceOn(s.Rollout),
			l.time(s.ExpiresAt), holdsText(s.Holds, l.now), strings.Join(nodesBehind(s.Rollout), ","),
			l.time(authoritySince(a)), hex.EncodeToString(s.Pin))
	}
	if resp.NextRotation != nil {
		l.below = []string{"next rotation " + l.time(resp.NextRotation)}
	}
}

func groupsListing(l *listing, resp *iapmeshv1.ListRecipientGroupsResponse) {
	l.columns = []string{"NAME", "NODES", "KEY VERSION", "ROTATED", "NEXT ROTATION", "+MEMBERS", "+SECRETS"}
	names := l.nodeNames()
	for _, g := range resp.RecipientGroups {
		var members []string
		for _, id := range g.Members {
			members = append(members, names(id))
		}
		l.add(g, []string{g.Name}, g.Name, len(members), g.Version, l.time(g.RotatedAt), l.time(g.NextRotation),
			strings.Join(members, ","), strings.Join(g.Secrets, ","))
		if g.SecretsToReencrypt > 0 {
			l.below = append(l.below, fmt.Sprintf("%s: the leader has yet to re-encrypt %s with the new key", g.Name,
				phrase.Count(int(g.SecretsToReencrypt), "secret")))
		}
	}
}

func gossipKeyListing(l *listing, resp *iapmeshv1.GetGossipRingResponse) {
	l.columns = []string{"PHASE", "SINCE", "NEWEST KEY", "IN FORCE ON", "NEXT ROTATION", "+WAITING FOR"}
	l.add(resp, []string{"gossip-key"}, cli.StateCell(cli.EnumText(resp.Ring.GetPhase())), l.time(resp.Ring.GetSince()),
		l.time(resp.Ring.GetBegunAt()), inForceOn(resp.Rollout), l.time(resp.NextRotation),
		strings.Join(nodesBehind(resp.Rollout), ","))
}

func adminsListing(l *listing, resp *iapmeshv1.ListAdminsResponse) {
	l.columns = []string{"NAME", "STATE", "ROLE", "EXPIRES", "REASON", "+CREATED", "+ID"}
	key, _ := l.profile.PrivateKey() // cannot fail: the key has just authenticated the request
	for _, a := range resp.Admins {
		state := cli.StateCell(cli.AdminState(a, l.now))
		if bytes.Equal(a.PublicKey, key.Public().(ed25519.PublicKey)) {
			state.Text += ", you"
		}
		l.add(a, []string{a.Name, a.Id}, a.Name, state, cli.EnumText(a.Role), l.time(a.ExpiresAt),
			strings.TrimSpace(a.Reason), l.time(a.CreatedAt), a.Id)
	}

	for _, s := range resp.Sessions {
		name, state := cmp.Or(s.Email, s.Subject), cli.StateCell("session")
		if bytes.Equal(s.PublicKey, key.Public().(ed25519.PublicKey)) {
			state.Text += ", you"
		}
		role := cli.EnumText(s.Role)
		if len(s.Zones) > 0 {
			role += " (" + phrase.Noun(len(s.Zones), "zone") + " " + strings.Join(s.Zones, ", ") + ")"
		}
		l.add(s, []string{s.Id, name, s.Subject}, name, state, role, l.time(s.ExpiresAt), "",
			l.time(s.CreatedAt), s.Id)
	}
}

func sessionsListing(l *listing, resp *iapmeshv1.ListSessionsResponse) {
	l.columns = []string{"USER", "SESSION", "SIGNED IN", "CHECKED", "ENDS", "FROM", "+ACCOUNT", "+NODE",
		"+ACR", "+DEVICE", "+SERIAL"}
	if slices.ContainsFunc(resp.Sessions, func(s *iapmeshv1.SessionStatus) bool { return s.Device != nil }) {
		l.columns[slices.Index(l.columns, "+DEVICE")] = "DEVICE"
	}
	nodeName := l.nodeNames()
	for _, s := range resp.Sessions {
		device, ends := access.DeviceName(s.Device), l.time(s.EndsAt)
		if s.NotRenewable {
			ends += " (not renewable)"
		}
		l.add(s, []string{s.SessionId, s.Email, s.Subject, device}, cmp.Or(s.Email, s.Subject), s.SessionId,
			l.time(s.SignedInAt), l.time(s.CheckedAt), ends, s.SourceAddress, s.Subject,
			nodeName(s.NodeId), strings.Join(s.Acr, ","), device, s.Device.GetSerial())
	}
	if more := resp.Total - uint64(len(resp.Sessions)); more > 0 {
		l.below = append(l.below, fmt.Sprintf("not shown: %d older ones", more))
	}
}

func revocationsListing(l *listing, resp *iapmeshv1.ListRevocationsResponse) {
	l.columns = []string{"TYPE", "ID", "STATE", "SINCE", "UNTIL", "BY", "REASON", "+REVISION"}
	for _, s := range resp.Revocations {
		r := s.Revocation
		state, until := cli.Cell{Text: "revoked"}, l.time(r.ExpiresAt)
		if r.Block {
			state.Text, until = "blocked", "you delete it"
			for _, a := range addressesOf(r.Value, r.Addresses) {
				l.below = append(l.below, addressText(r.Value, a))
			}
		}
		if s.Revision == nil {
			state = cli.Cell{Text: state.Text + ", not committed yet", Style: cli.Yellow}
		}
		l.add(s, []string{r.Value}, kindText(r.Kind), r.Value, state, l.time(r.At), until, r.By, r.Reason, cli.RevisionText(s.Revision))
	}
}

// kindText returns the command-line spelling of a revocation's kind.
func kindText(k iapmeshv1.RevocationKind) string {
	if k == iapmeshv1.RevocationKind_REVOCATION_KIND_SUBJECT {
		return "user"
	}
	return cli.EnumText(k)
}

func restoreListing(l *listing, resp *iapmeshv1.GetRestorationResponse) {
	l.answer, l.table = resp.Status, func(t *cli.Table) { cli.RestoreTable(t, resp.Status, false) }
}

func lostChangesListing(l *listing, resp *iapmeshv1.GetLostCommitsResponse) {
	l.columns = []string{"CHANGE", "OBJECT", "NOW", "AT", "BY"}
	addLine := func(format string, args ...any) {
		l.above = append(l.above, cli.Cell{Text: fmt.Sprintf(format, args...)})
	}

	lost := resp.Lost
	if lost == nil {
		addLine("no changes were lost, or all losses are resolved")
		return
	}

	if lost.After == nil {
		addLine("commits may be lost: a node has seen revision %s, which the leader does not have; noticed %s",
			cli.RevisionText(lost.Until), l.time(lost.NoticedAt))
		addLine("revocations in those commits may not be in force, unless they are listed as in force again: " +
			"follow docs/runbooks/lost-commits.md")
	} else {
		addLine("control nodes lost the changes after revision %s, up to %s; noticed %s", cli.RevisionText(lost.After),
			cli.RevisionText(lost.Until), l.time(lost.NoticedAt))
	}
	addLine("for other changes that were lost, see iapmesh query audit --kind admin")
	addLine("after reviewing the list: iapmesh confirm --lost-changes")
	addLine("")

	for _, d := range lost.Denials {
		now := cli.Cell{Text: "in force again", Style: cli.Green}
		if d.Problem != "" {
			now = cli.Cell{Text: "not in force: " + d.Problem, Style: cli.Yellow}
		}
		change := cmp.Or(d.State, "revoked")
		if d.Block {
			change = "blocked"
		}
		l.add(d, []string{d.Value}, d.Kind+" "+change, d.Value, now, l.time(d.At), d.By)
	}
}

// listedResource is a configuration resource in the output of "iapmesh get".
type listedResource struct {
	Kind   string          `json:"kind"`
	Name   string          `json:"name"`
	Hash   string          `json:"hash"` // hex-encoded; used as the base of a change
	Source string          `json:"source,omitempty"`
	Spec   json.RawMessage `json:"spec"`
	// Upstreams and Who are set only for routes, and not when all resources are listed.
	Upstreams []access.Upstream `json:"upstreams,omitempty"`
	Who       string            `json:"who,omitempty"` // who can access the route

	NotEvaluated []string `json:"not_evaluated,omitempty"`
}

// listResources returns a lister for the configuration resources of a kind, or for all resources if kind is
// empty.
func listResources(kind string) lister {
	return func(ctx context.Context, c *cli.Context, f listFilter) (*listing, error) {
		req := &iapmeshv1.GetResourcesRequest{Kind: kind, Name: f.name()}
		if _, name, qualified := strings.Cut(req.Name, "/"); qualified {
			req.Name = name
		}
		resp, err := cli.Unary(ctx, c, iapmeshv1.ConfigServiceClient.GetResources, req)
		if req.Name != "" && fault.Is(err, fault.NotFound) {
			return new(listing), nil // listObjects reports the name
		}
		if err != nil {
			return nil, err
		}

		out := struct {
			Resources      []listedResource `json:"resources"`
			ManifestDigest string           `json:"manifest_digest"`
		}{Resources: []listedResource{}, ManifestDigest: hex.EncodeToString(resp.ManifestDigest)}
		l := &listing{columns: []string{"KIND", "NAME", "SOURCE", "+HASH"}, yaml: true}
		exportLine := resource.ExportPrefix + confighistory.NewExportID() + "\n"
		if f.noExportID {
			exportLine = ""
		}

		var routes map[string]access.Route
		if kind == "Route" {
			l.columns = routeColumns()
			if routes, err = fetchRoutes(ctx, c, req.Name, resp); err != nil {
				return nil, err
			}
		}

		for _, r := range resp.Resources {
			ref := r.Kind + "/" + r.Name
			route := routes[r.Name]
			one := listedResource{r.Kind, r.Name, hex.EncodeToString(resp.Hashes[ref]), r.Source, r.Spec, route.Upstreams,
				route.Who, notEvaluated(r, routes)}
			text, err := strictyaml.FromJSON(r.Spec)
			if err != nil {
				return nil, err
			}

			names := []string{r.Name, ref}
			if kind == "" {
				names = []string{ref}
			}
			cells := []any{r.Kind, r.Name, r.Source, one.Hash}
			if kind == "Route" {
				cells = routeCells(&one, route.Addresses)
			}
			out.Resources = append(out.Resources, one)
			l.add(one, names, cells...).yaml = resource.BasePrefix + one.Hash + "\n" + exportLine + string(text)
		}

		warnOfNotEvaluated(c, out.Resources, f.name())
		l.answer = out
		return l, nil
	}
}

func authoritySince(a *iapmeshv1.Authority) *timestamppb.Timestamp {
	switch {
	case a.RetiredAt != nil:
		return a.RetiredAt
	case a.ActiveAt != nil:
		return a.ActiveAt
	}
	return a.CreatedAt
}

// inForceOn formats the number of nodes on which a change is in force, out of all nodes, such as "7/8".
func inForceOn(r *iapmeshv1.Rollout) string {
	return fmt.Sprintf("%d/%d", r.GetInForce(), int(r.GetInForce()+r.GetMoreBehind())+len(r.GetBehind()))
}

// holdsText lists what still depends on a retired CA: the first few names, then a count of the rest.
func holdsText(holds []*iapmeshv1.AuthorityHold, now time.Time) string {
	const shown = 3
	var out []string
	for i, h := range holds {
		if i == shown {
			out = append(out, fmt.Sprintf("%d more", len(holds)-shown))
			break
		}
		out = append(out, fmt.Sprintf("%s %s (%s)", h.Kind, h.Name, cli.StampText(h.Until, now)))
	}
	return strings.Join(out, ", ")
}

// nodesBehind returns the names of the nodes that have not applied a change.
func nodesBehind(r *iapmeshv1.Rollout) []string {
	var names []string
	for _, n := range r.GetBehind() {
		names = append(names, n.Name)
	}
	if more := r.GetMoreBehind(); more > 0 {
		names = append(names, fmt.Sprintf("%d more", more))
	}
	return names
}

// nodeNames fetches the current status and returns a function that maps node IDs to names. If the status is
// unavailable, the function returns the IDs.
func nodeNames(ctx context.Context, c *cli.Context) func(string) string {
	status, _ := c.Status(ctx)
	return cli.NodeNames(status)
}
