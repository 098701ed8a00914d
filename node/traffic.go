package node

import (
	"context"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/internal/traffic"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// serveTraffic lets the consoles of control nodes read this proxy's request counts.
func (a *assembly) serveTraffic(nodes *grpc.Server) {
	server := &traffic.Server{Caller: func(ctx context.Context) *keyring.Node {
		id, err := callerNode(ctx)
		view := a.source.Load()
		if err != nil || view == nil {
			return nil
		}
		return view.Keyring.Nodes[id]
	}}
	if a.users != nil {
		server.Report = a.users.proxy.Traffic
	}

	iapmeshv1.RegisterNodeTrafficServiceServer(nodes, server)
}
