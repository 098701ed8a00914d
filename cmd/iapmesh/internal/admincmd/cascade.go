package admincmd

import (
	"context"
	"math"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// awaitCascade revokes a key and its nodes. A large cascade takes longer than --timeout, so awaitCascade
// reports progress and repeats the call as long as nodes are still being stopped. The leader attaches a
// repeated call to the cascade in progress.
func awaitCascade(
	ctx context.Context, c *cli.Context, req *iapmeshv1.RevokeKeyRequest,
) (*iapmeshv1.RevokeKeyResponse, error) {
	for before := math.MaxInt; ; {
		resp, err := cli.Unary(ctx, c, iapmeshv1.KeyServiceClient.RevokeKey, req)
		if err == nil && before != math.MaxInt {
			c.Note("the output lists only the nodes that were stopped last. To list all: iapmesh describe key %s",
				resp.Key.GetId())
		}
		if !fault.Is(err, fault.Unavailable) {
			return resp, err
		}

		key, lookupErr := c.GetKey(ctx, req.Key)
		// Retry the lookup once. The leader has received the request, and may just be too busy to list the key's
		// nodes in time.
		if fault.Is(lookupErr, fault.Unavailable) && profile.OutcomeUnknown(err) &&
			fault.CodeOf(lookupErr) != diag.ErrorNoLeader && ctx.Err() == nil {
			key, lookupErr = c.GetKey(ctx, req.Key)
		}
		if lookupErr != nil || key.Key.Cascade != req.Cascade {
			noteLeaderlessRevoke(c, req.Key, err)
			if profile.OutcomeUnknown(err) {
				c.Note("note: if key %s is revoked, the leader finishes the cascade by itself", req.Key)
			}
			return nil, err
		}

		c.NoteChange(profile.Change{Method: iapmeshv1.KeyService_RevokeKey_FullMethodName, Request: req})
		left := nodesLeft(key.Nodes, req.Cascade)
		if left >= before || fault.CodeOf(err) == diag.ErrorNoLeader {
			return nil, cli.Hint(err, "Key %s is revoked, with %s left to stop. The leader finishes the cascade by "+
				"itself, and \"iapmesh status\" warns if it cannot.", req.Key, phrase.Count(left, "node"))
		}

		c.Note("key %s is revoked, and the cascade has stopped %d of its %s so far", req.Key,
			len(key.Nodes)-left, phrase.Count(len(key.Nodes), "node"))
		before = left
	}
}

// nodesLeft counts the nodes that a cascade has yet to stop.
func nodesLeft(nodes []*iapmeshv1.Node, cascade iapmeshv1.Cascade) (left int) {
	for _, n := range nodes {
		if cli.IsTrusted(n) ||
			cascade == iapmeshv1.Cascade_CASCADE_KILL && n.State != iapmeshv1.NodeState_NODE_STATE_REVOKED {
			left++
		}
	}
	return left
}
