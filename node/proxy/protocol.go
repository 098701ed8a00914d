package proxy

import (
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
)

var errOtherProtocol = fault.New(fault.Denied, "the route has another protocol than when the request began")

// sameProtocol reports whether a request that was read for one route was read rightly for the other.
func sameProtocol(a, b *resource.Route) bool {
	return (a.MCP == nil) == (b.MCP == nil) && (a.Kubernetes == nil) == (b.Kubernetes == nil)
}
