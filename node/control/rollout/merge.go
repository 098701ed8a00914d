package rollout

import (
	"cmp"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// reportMerger combines the warnings of nodes that report the same problem. The result has the first node's
// text, and the objects of all nodes.
type reportMerger map[problemKey]*sharedWarning

// problemKey identifies a reported problem. It includes the secret, because one route may lack several
// secrets.
type problemKey struct {
	kind                  iapmeshv1.WarningKind
	code, subject, secret string
}

type sharedWarning struct {
	*iapmeshv1.Warning
	nodes  []*keyring.Node
	listed map[string]bool // the set of Objects
}

// add merges a node's warning into m. It takes ownership of w, but does not modify the slice w.Objects. The
// caller must add a node's warnings consecutively.
func (m reportMerger) add(v *state.View, by *keyring.Node, w *iapmeshv1.Warning) {
	key, objects := problemKey{kind: w.Kind, code: w.Code, subject: w.Subject}, w.Objects
	if w.Code == diag.WarnRouteSecret {
		key.secret = cmp.Or(diag.Secret.Names(objects)...)
	}
	if m[key] == nil {
		w.Objects = nil
		m[key] = &sharedWarning{Warning: w, listed: map[string]bool{}}
	}

	shared := m[key]
	shared.Incomplete = shared.Incomplete || w.Incomplete
	if len(shared.nodes) == 0 || shared.nodes[len(shared.nodes)-1] != by {
		shared.nodes = append(shared.nodes, by)
	}
	for _, ref := range objects {
		if !shared.listed[ref] && mayList(v, by, w, ref) {
			shared.Objects, shared.listed[ref] = append(shared.Objects, ref), true
		}
	}
}

func (m reportMerger) warnings() (out []*iapmeshv1.Warning) {
	for _, shared := range m {
		shared.Text = "on " + someNodes(shared.nodes) + ", " + shared.Text
		shared.Objects = append(shared.Objects, nodeRefs(shared.nodes)...)
		out = append(out, shared.Warning)
	}
	return out
}

// plainName matches the name of a host or a secret, which need not exist in the state.
var plainName = lazy.MustCompile(`^[\w.:*-]{1,253}$`)

// mayList reports whether a node may list an object in a warning. A compromised node must not be able to
// blame other nodes, keys, users, or routes that it does not serve.
func mayList(v *state.View, by *keyring.Node, w *iapmeshv1.Warning, ref string) bool {
	switch kind, name, _ := strings.Cut(ref, "/"); diag.Kind(kind) {
	case diag.Route:
		r := v.Config.Route(name)
		return r != nil && v.Selects(by, r)
	case diag.Upstream:
		r := v.Config.Route(w.Subject)
		return r != nil && slices.ContainsFunc(r.Upstreams, func(u resource.Upstream) bool {
			return strings.TrimSuffix(u.URL, "/") == name
		})
	case diag.Host, diag.Secret:
		return plainName.MatchString(name)
	}
	return false
}

func nodeRefs(nodes []*keyring.Node) (refs []string) {
	for _, n := range nodes {
		refs = append(refs, diag.Node.Ref(n.ID))
	}
	return refs
}

// someNodes formats a list of nodes for a message. It names the first few nodes and counts the rest.
func someNodes(nodes []*keyring.Node) string {
	var names []string
	for _, n := range nodes {
		names = append(names, n.Name)
	}
	return health.Some(names)
}
