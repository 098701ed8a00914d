package policy

import (
	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"
)

// needs is a bit set of the attributes that a policy may read. Only these attributes are built for a request.
type needs uint32

const (
	needMethod needs = 1 << iota
	needHost
	needPath
	needUnder
	needIP
	needRegion
	needAMR
	needAuthAge
	needMFAAge
	needKeyringAge
	needNow
	needActive
	needEmail
	needDomain
	needTool
	needAccount
	needACR
	needDevices
	needGroups // the caller's groups, read by an "in" in a condition

	needHTTP      = needMethod | needHost | needPath | needUnder
	needSignIn    = needAMR | needAuthAge | needMFAAge | needACR | needDevices
	needSession   = needIP | needRegion | needSignIn | needKeyringAge
	needTime      = needNow | needActive
	needOperation = needTool | needAccount
	needContext   = needHTTP | needSession | needTime | needOperation
	needUser      = needEmail | needDomain
	needAll       = needContext | needUser | needGroups
)

// attributeNeeds returns the needs of reading an attribute with this name, regardless of which entity or
// record it belongs to. If several of them share a name, more is built than necessary, which is harmless.
// Unlisted names belong to entities that are always present.
func attributeNeeds(name types.String) needs {
	switch name {
	case "http":
		return needHTTP
	case "session":
		return needSession
	case "time":
		return needTime
	case "method":
		return needMethod
	case "host":
		return needHost
	case "path":
		return needPath
	case "under":
		return needUnder
	case "ip":
		return needIP
	case "region":
		return needRegion
	case "amr":
		return needAMR
	case "acr":
		return needACR
	case "devices":
		return needDevices
	case "authAge":
		return needAuthAge
	case "mfaAge":
		return needMFAAge
	case "keyringAge":
		return needKeyringAge
	case "now":
		return needNow
	case "active":
		return needActive
	case "email":
		return needEmail
	case "domain":
		return needDomain
	case "tool":
		return needTool
	case "account":
		return needAccount
	}
	return 0
}

// needsOf over-approximates the attributes that a policy reads. A record that is used as a whole, such as in
// a comparison, an if or a has, needs all of its attributes. By contrast, context.session.ip needs only the
// IP address.
func needsOf(p *ast.Policy) needs {
	var n needs
	var visit func(ast.IsNode) bool
	visit = func(v ast.IsNode) bool {
		var attribute ast.StrOpNode
		switch v := v.(type) {
		case ast.NodeTypeVariable:
			switch v.Name {
			case "context":
				n |= needContext
			case "action":
				n |= needMethod
			}
			return true
		case ast.NodeTypeAccess:
			attribute = v.StrOpNode
		case ast.NodeTypeHas:
			attribute = v.StrOpNode
		case ast.NodeTypeIn, ast.NodeTypeIsIn:
			n |= needGroups
			return true
		default:
			return true
		}

		n |= attributeNeeds(attribute.Value)
		// Skip the rest of the access chain, because its records are needed only for this attribute.
		for {
			inner, ok := attribute.Arg.(ast.NodeTypeAccess)
			if !ok {
				break
			}
			attribute = inner.StrOpNode
		}
		if _, ok := attribute.Arg.(ast.NodeTypeVariable); !ok {
			ast.Inspect(ast.NewNode(attribute.Arg), visit)
		}
		return false
	}

	for _, c := range p.Conditions {
		ast.Inspect(ast.NewNode(c.Body), visit)
	}
	return n
}
