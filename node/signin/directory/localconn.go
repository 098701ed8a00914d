package directory

import (
	"context"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/node/state"
)

// LocalConn is a connection to the leader's API from a process that has its own user directory. The console
// uses it as access.Mesh.API, so that a preview does not have to download every user from the leader. The
// leader still checks the caller's role, because a preview first reads the nodes and the configuration.
type LocalConn struct {
	grpc.ClientConnInterface
	View      *state.View // used to look up blocks and temporary groups
	Directory func(context.Context) (*Users, error)
}
