package policy

import (
	"slices"
	"strings"

	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"
)

// endpoints holds the paths at which a route's tool permits apply. The zero value allows any path.
type endpoints struct {
	prefix string   // the route's path with a trailing slash
	paths  []string // every accepted spelling
	text   string   // for messages, such as "/tickets or /tickets/mcp"
}

func endpointsOf(endpoint string, conventional bool) endpoints {
	if endpoint == "" {
		return endpoints{}
	}

	e := endpoints{prefix: strings.TrimSuffix(endpoint, "/") + "/", paths: []string{endpoint}, text: endpoint}
	if conventional {
		e.paths = slices.Compact(append(e.paths, e.prefix, e.prefix+"mcp", e.prefix+"mcp/"))
		e.text += " or " + e.prefix + "mcp"
	}
	return e
}

// exclude reports whether a request is outside the endpoints, so that tool permits do not apply to it. It
// checks only paths below the prefix, because the only other path that reaches the route is the prefix
// without its trailing slash.
func (e *endpoints) exclude(r *Request) bool {
	if e.paths == nil {
		return false
	}
	return r.Operation.NotMCP || strings.HasPrefix(r.Path, e.prefix) && !slices.Contains(e.paths, r.Path)
}

// miss returns the unmet condition of a tool permit, for a request that the endpoints exclude.
func (e *endpoints) miss(r *Request) miss {
	text := "at path " + e.text + ", the endpoint for its tools"
	if r.Operation.NotMCP {
		text = "as an MCP request " + text
	}

	at := ast.Context().Access("http").Access("path").Equal(ast.String(types.String(e.paths[0])))
	return miss{endpoint: text, clause: ast.ConditionType{Condition: ast.ConditionWhen, Body: at.AsIsNode()}}
}

// permitsTools reports whether the rule is a permit that reads the tool.
func (r *rule) permitsTools() bool { return !r.forbid && r.operations&needTool != 0 }

// MissedEndpoints explains the denial of an MCP request that was sent to the wrong path. If a tool permit
// would apply except for the path, it describes the route's endpoints, such as "/ or /mcp". Otherwise it
// returns "".
func (s *Set) MissedEndpoints(r *Request) (text string) {
	defer func() {
		if recover() != nil { // a bug in the policy engine; the request is denied anyway
			text = ""
		}
	}()

	rt, why := s.admit(r)
	if why != "" || r.Operation.NotMCP || !rt.endpoints.exclude(r) {
		return ""
	}

	t := s.try(s.withClient(r, rt), rt, needAll)
	for _, permit := range rt.applicable(t) {
		if permit.permitsTools() && len(t.misses(permit)) == 1 {
			return rt.endpoints.text
		}
	}
	return ""
}
