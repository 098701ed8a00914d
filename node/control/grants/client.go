package grants

import (
	"context"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/internal/rpc"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	callWithin = 10 * time.Second // timeout for finding the leader and getting its response
	showWithin = 2 * time.Second  // how long to wait for the change to reach this node's view
)

// Client calls the Service from a proxy. In each method, token is the user's session token. Methods return
// once this node's view includes the change, waiting at most two seconds for that.
type Client struct {
	Link  link
	Views session.Views
}

// link calls the leader. It is implemented by leaderclient.Client.
type link interface {
	CallConn(context.Context, func(context.Context, grpc.ClientConnInterface, ...grpc.CallOption) error) error
}

// Ask requests membership in the named temporary group.
func (c Client) Ask(
	ctx context.Context, token, group, reason string, d time.Duration,
) (*iapmeshv1.AccessRequest, error) {
	ctx, cancel := context.WithTimeout(ctx, callWithin)
	defer cancel()
	resp, err := c.leader().AskForAccess(ctx, &iapmeshv1.AskForAccessRequest{Token: token, Group: valid(group),
		Reason: valid(reason), Duration: durationpb.New(d)})
	c.await(ctx, resp.GetRevision())
	return resp.GetRequest(), err
}

// Approve approves the request with the given ID for the full requested duration.
func (c Client) Approve(ctx context.Context, token, id string) (*iapmeshv1.AccessRequest, error) {
	return c.answer(ctx, &iapmeshv1.AnswerAccessRequestRequest{Token: token, Id: valid(id), State: approved})
}

// ApproveFor approves the request with the given ID for at most d.
func (c Client) ApproveFor(
	ctx context.Context, token, id string, d time.Duration,
) (*iapmeshv1.AccessRequest, error) {
	return c.answer(ctx,
		&iapmeshv1.AnswerAccessRequestRequest{Token: token, Id: valid(id), ApproveFor: durationpb.New(d)})
}

// Refuse denies the request with the given ID. The reason may be empty.
func (c Client) Refuse(ctx context.Context, token, id, reason string) (*iapmeshv1.AccessRequest, error) {
	return c.answer(ctx,
		&iapmeshv1.AnswerAccessRequestRequest{Token: token, Id: valid(id), State: refused, Reason: valid(reason)})
}

// Withdraw ends an open request, or a membership with all its approvals. Both the requester and approvers may
// withdraw.
func (c Client) Withdraw(ctx context.Context, token, id string) (*iapmeshv1.AccessRequest, error) {
	return c.answer(ctx, &iapmeshv1.AnswerAccessRequestRequest{Token: token, Id: valid(id), State: withdrawn})
}

func (c Client) answer(
	ctx context.Context, req *iapmeshv1.AnswerAccessRequestRequest,
) (*iapmeshv1.AccessRequest, error) {
	ctx, cancel := context.WithTimeout(ctx, callWithin)
	defer cancel()
	resp, err := c.leader().AnswerAccessRequest(ctx, req)
	c.await(ctx, resp.GetRevision())
	return resp.GetRequest(), err
}

// valid replaces invalid UTF-8 in user input so that protobuf can encode it. The leader rejects text that
// contains the replacement character.
func valid(text string) string { return strings.ToValidUTF8(text, "\uFFFD") }

func (c Client) leader() iapmeshv1.AccessRequestServiceClient {
	return iapmeshv1.NewAccessRequestServiceClient(rpc.Conn(func(ctx context.Context, f rpc.Func) error {
		return c.Link.CallConn(ctx, f)
	}))
}

func (c Client) await(ctx context.Context, at *iapmeshv1.Revision) {
	ctx, cancel := context.WithTimeout(ctx, showWithin)
	defer cancel()
	_, _ = c.Views.WaitRevision(ctx, state.RevisionOf(at)) // the change is committed even if this times out
}
