// Package auditview searches the audit log and turns its records into table rows, for all console sections.
package auditview

import (
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit/auditread"
	"github.com/iapmesh/iapmesh/audit/verify"
	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// SearchTimeout is how long a page waits for an aggregator.
const SearchTimeout = 45 * time.Second

// ActiveAggregators returns the nodes to query for audit records, sorted by region.
func ActiveAggregators(view *state.View) []*keyring.Node {
	return slices.DeleteFunc(view.Keyring.NodesByRegion(), func(n *keyring.Node) bool {
		return n.State != keyring.NodeActive || !n.HasRole(keyring.RoleAggregator)
	})
}

// Aggregators connects to the active aggregators. done closes the connections.
func Aggregators(env *web.Env, view *state.View) (all []verify.Source, done func()) {
	var conns []*grpc.ClientConn
	for _, n := range ActiveAggregators(view) {
		conn, err := env.DialAggregator(n)
		if err != nil { // dialing is lazy, so only a malformed address fails here
			env.Logger.Warn("the console cannot query an aggregator", "peer", n.ID, "error", err)
			continue
		}
		conns = append(conns, conn)
		all = append(all, verify.Source{Node: state.NodeProto(n), Client: iapmeshv1.NewAuditServiceClient(conn)})
	}
	return all, func() {
		for _, conn := range conns {
			conn.Close()
		}
	}
}

// Searcher returns a client that can only search the audit log. done closes its connections.
func Searcher(env *web.Env, view *state.View, timeout time.Duration) (mesh *access.Mesh, done func()) {
	all, done := Aggregators(env, view)
	mesh = &access.Mesh{Now: env.Now, Patience: timeout}
	for _, a := range all {
		mesh.Aggregators = append(mesh.Aggregators, access.Aggregator{Name: a.Node.Name, Client: a.Client})
	}
	return mesh, done
}

// Mesh is like Searcher, but the client can also call the leader on behalf of the administrator.
func Mesh(r *web.Request) (mesh *access.Mesh, done func()) {
	mesh, done = Searcher(r.Env, r.View, SearchTimeout)
	mesh.API = r.LeaderConn()
	return mesh, done
}

// IsComplete reports whether a search returned all matching records.
func IsComplete(found *access.Found) bool { return uint64(len(found.Records)) >= found.Matches }

// MissingNotes returns a sentence for each reason why a search may lack records. to is the end of the
// search's period, or nil.
func MissingNotes(
	r *web.Request, mesh *access.Mesh, found *access.Found, to *timestamppb.Timestamp,
) []string {
	var all []string
	for _, text := range found.Missing {
		all = append(all, ui.Sentence(text))
	}

	all = append(all, silentProxiesUntil(r, to)...)
	for _, n := range ActiveAggregators(r.View) {
		if !slices.ContainsFunc(mesh.Aggregators, func(a access.Aggregator) bool { return a.Name == n.Name }) {
			all = append(all, "Aggregator "+n.Name+" cannot be queried, so its records may be missing.")
		}
	}
	return all
}

// SilentProxies returns notes about the nodes whose newest records may be missing: unresponsive proxies, and
// live nodes with a backlog.
func SilentProxies(r *web.Request) []string { return silentProxiesUntil(r, nil) }

// silentProxiesUntil is like SilentProxies, for a search that ends at a time, or has no end if to is nil.
func silentProxiesUntil(r *web.Request, to *timestamppb.Timestamp) (notes []string) {
	var silent, waiting []string
	for _, n := range r.View.Keyring.NodesByRegion() {
		switch status := r.NodeStatus(n); {
		case !n.Trusted() || r.NoLeader || auditread.HasShippedUntil(status, to):
		case auditread.HasBacklog(status):
			waiting = append(waiting, n.Name)
		case n.HasRole(keyring.RoleProxy) && !web.IsResponding(n, status):
			silent = append(silent, n.Name)
		}
	}

	if len(silent) > 0 {
		notes = append(notes, "No response from "+nodeList(silent)+". Their newest records may be missing.")
	}
	if len(waiting) > 0 {
		notes = append(notes, "Records on "+nodeList(waiting)+" are waiting for an aggregator, so this answer "+
			"may be incomplete.")
	}
	return notes
}

func nodeList(names []string) string {
	if len(names) > health.ManyNodes {
		return health.Some(names)
	}
	return ui.List(names)
}

// FilterHints suggests why a search for a user or a route found nothing.
func FilterHints(r *web.Request, user, route string) string {
	var hints []string
	if user != "" && !strings.ContainsAny(user, "@/") {
		hints = append(hints, "To find a user, enter the full email address or PROVIDER/ID.")
	}
	if route != "" && r.View.Config.Route(route) == nil {
		hints = append(hints, "The mesh currently has no route “"+escape.Lines(ui.Clip(route))+"”.")
	}
	return strings.Join(hints, " ")
}

// Values of the audit page's "answer" parameter, and the names of the matching CLI flags.
const (
	ShowErrors      = "errors"
	ShowRateLimited = "rate-limited"
)

// NoRoute is the value of the audit page's "route" parameter that selects records without a route. It is not
// a valid route name.
const NoRoute = "(none)"

// Period is a time range that ends now, as a query value, a form label and a phrase for headings.
type Period struct{ Value, Label, Phrase string }

// Periods are the ranges that the audit page offers, shortest first.
var Periods = []Period{ // read-only
	{"1h", "Last hour", "in the last hour"},
	{"24h", "Last 24 hours", "in the last 24 hours"},
	{"168h", "Last 7 days", "in the last 7 days"},
	{"720h", "Last 30 days", "in the last 30 days"},
	{"all", "All", "in the whole log"},
}
