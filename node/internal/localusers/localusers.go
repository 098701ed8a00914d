// Package localusers lets the console pass its control node's user directory to package access, so that a
// preview does not have to download every user from the leader.
package localusers

import (
	"context"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/node/internal/signin/directory"
	"github.com/iapmesh/iapmesh/node/state"
)

// Conn is a connection to the leader's API from a process that has its own user directory. Use it as
// access.Mesh.API. The leader still checks the caller's role, because a preview first reads the nodes and the
// configuration.
type Conn struct {
	grpc.ClientConnInterface
	View      *state.View // used to look up blocks and temporary groups
	Directory func(context.Context) (*directory.Users, error)
}
