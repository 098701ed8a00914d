// Package connections lets administrators see who is connected now, and end one connection. Mesh runs on a
// control node, and asks the Node of each proxy.
//
// Invariants. Nothing is stored or reported while nobody asks. Only control nodes can ask a proxy. What a
// proxy answers is text of limited size, under the name that the control node knows. A proxy cannot hide a
// connection that another one has to a server. A list is complete only if every proxy has answered in full.
//
// It leaves to node/internal/gate what a connection is and how it ends, and to node/control which role a call
// needs.
package connections

import (
	"context"
	"strings"
	"unicode"
	"unicode/utf8"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	maxOfNode = 1000 // connections in the answer of a proxy
	maxText   = 320  // bytes in a field of a connection, or in a filter
	maxReason = 200  // characters
)

type views interface{ Load() *state.View }

// proxy has the connections; proxy.Proxy is one.
type proxy interface {
	Connections(*iapmeshv1.ListConnectionsRequest) []*iapmeshv1.Connection
	EndNodeConnection(context.Context, *iapmeshv1.EndNodeConnectionRequest) *iapmeshv1.EndNodeConnectionResponse
}

// Node serves NodeConnectionService. All fields but Proxy are required.
type Node struct {
	iapmeshv1.UnimplementedNodeConnectionServiceServer

	Views  views
	Caller func(context.Context) (string, error) // returns the id of the node that calls
	Proxy  proxy                                 // nil: the node serves no users, though it may have the role
}

var errNoView = fault.New(fault.Unavailable, "this node has no view of the mesh yet")

func (n *Node) admit(ctx context.Context) error {
	id, err := n.Caller(ctx)
	if err != nil {
		return err
	}
	v := n.Views.Load()
	if v == nil {
		return errNoView
	}
	if c := v.Keyring.Nodes[id]; c == nil || !c.Trusted() || !c.HasRole(keyring.RoleControl) {
		return fault.New(fault.Denied, "node %s is not a control node: it may not list or end connections", id)
	}
	return nil
}

// ListNodeConnections implements NodeConnectionService.
func (n *Node) ListNodeConnections(
	ctx context.Context, req *iapmeshv1.ListNodeConnectionsRequest,
) (*iapmeshv1.ListNodeConnectionsResponse, error) {
	if err := n.admit(ctx); err != nil {
		return nil, err
	}
	resp := &iapmeshv1.ListNodeConnectionsResponse{}
	if n.Proxy != nil {
		resp.Connections = n.Proxy.Connections(req.Filter)
	}
	bound(resp) // users choose some of the text, and one that is not UTF-8 could not be sent
	return resp, nil
}

// EndNodeConnection implements NodeConnectionService.
func (n *Node) EndNodeConnection(
	ctx context.Context, req *iapmeshv1.EndNodeConnectionRequest,
) (*iapmeshv1.EndNodeConnectionResponse, error) {
	if err := n.admit(ctx); err != nil {
		return nil, err
	}
	if err := checkReason(req.Reason); err != nil {
		return nil, err
	}
	if n.Proxy == nil {
		return &iapmeshv1.EndNodeConnectionResponse{}, nil
	}

	req.By = plainText(req.By)
	return n.Proxy.EndNodeConnection(ctx, req), nil
}

// checkReason keeps an administrator from steering the terminal of a user.
func checkReason(reason string) error {
	switch {
	case strings.TrimSpace(reason) == "":
		return fault.New(fault.Invalid, "a reason is required: it is shown to the user")
	case utf8.RuneCountInString(reason) > maxReason:
		return fault.New(fault.Invalid, "the reason is longer than %d characters", maxReason)
	case !utf8.ValidString(reason) || strings.ContainsFunc(reason, steers):
		return fault.New(fault.Invalid, "the reason must be one line, without control characters")
	}
	return nil
}

func steers(r rune) bool {
	return unicode.IsControl(r) || unicode.In(r, unicode.Bidi_Control, unicode.Zl, unicode.Zp)
}

// plainText makes a short, printable line of any text.
func plainText(text string) string {
	text = strings.Map(func(r rune) rune {
		if steers(r) {
			return utf8.RuneError
		}
		return r
	}, text[:min(len(text), maxText+1)])
	if len(text) > maxText {
		text = phrase.Clip(text, maxText-len("…"))
	}
	return strings.Clone(text) // a part would keep the whole in memory
}

// bound cuts an answer to its limits, and leaves only the fields that a proxy may set. Both ends call it.
func bound(resp *iapmeshv1.ListNodeConnectionsResponse) {
	if len(resp.Connections) > maxOfNode {
		resp.Connections, resp.Truncated = resp.Connections[:maxOfNode], true
	}
	for i, c := range resp.Connections {
		own := &iapmeshv1.Connection{
			Id: plainText(c.Id), Protocol: plainText(c.Protocol), Subject: plainText(c.Subject),
			Email: plainText(c.Email), Account: plainText(c.Account), Server: plainText(c.Server),
			Route: plainText(c.Route), SourceAddress: plainText(c.SourceAddress), SessionId: plainText(c.SessionId),
			FromNodeId: plainText(c.FromNodeId), AtServer: c.AtServer,
		}
		if c.StartedAt.IsValid() { // any other cannot be written as JSON
			own.StartedAt = timestamppb.New(c.StartedAt.AsTime())
		}
		resp.Connections[i] = own
	}
}
