// Package connections lets administrators list open connections and end one. Mesh runs on a control node, and
// queries the Node service of each proxy.
//
// Invariants. Connections are collected on demand, and never stored or reported otherwise. Only control nodes
// can query a proxy. A proxy's response is limited to text of bounded size, and is attributed to the node
// name that the control node knows. A proxy cannot hide another proxy's connection to a server. A list is
// complete only if every proxy has responded in full.
//
// Package node/proxy/gate defines what a connection is and how it ends, and node/control decides
// which role a call requires.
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
	maxPerNode = 1000 // connections in one proxy's response
	maxText    = 320  // bytes in a field of a connection, or in a filter
	maxReason  = 200  // characters
)

type views interface{ Load() *state.View }

// proxy lists and ends a node's connections. It is implemented by proxy.Proxy.
type proxy interface {
	Connections(*iapmeshv1.ListConnectionsRequest) []*iapmeshv1.Connection
	EndNodeConnection(context.Context, *iapmeshv1.EndNodeConnectionRequest) *iapmeshv1.EndNodeConnectionResponse
}

// Node serves NodeConnectionService. All fields but Proxy are required.
type Node struct {
	iapmeshv1.UnimplementedNodeConnectionServiceServer

	Views  views
	Caller func(context.Context) (string, error) // returns the ID of the calling node
	// nil if the node serves no users, even if it has the proxy role.
	Proxy proxy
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
	sanitize(resp) // some fields come from users, and invalid UTF-8 cannot be sent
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

// checkReason validates the reason that is shown to the user. It rejects control characters, so that an
// administrator cannot inject escape sequences into the user's terminal.
func checkReason(reason string) error {
	switch {
	case strings.TrimSpace(reason) == "":
		return fault.New(fault.Invalid, "a reason is required: it is shown to the user")
	case utf8.RuneCountInString(reason) > maxReason:
		return fault.New(fault.Invalid, "the reason is longer than %d characters", maxReason)
	case !utf8.ValidString(reason) || strings.ContainsFunc(reason, isUnsafeRune):
		return fault.New(fault.Invalid, "the reason must be one line, without control characters")
	}
	return nil
}

func isUnsafeRune(r rune) bool {
	return unicode.IsControl(r) || unicode.In(r, unicode.Bidi_Control, unicode.Zl, unicode.Zp)
}

// plainText converts any string to a short, printable line.
func plainText(text string) string {
	text = strings.Map(func(r rune) rune {
		if isUnsafeRune(r) {
			return utf8.RuneError
		}
		return r
	}, text[:min(len(text), maxText+1)])
	if len(text) > maxText {
		text = phrase.Clip(text, maxText-len("…"))
	}
	return strings.Clone(text) // a substring would keep the original in memory
}

// sanitize truncates a response to the size limits, and keeps only the fields that a proxy may set. Both the
// proxy and the control node call it.
func sanitize(resp *iapmeshv1.ListNodeConnectionsResponse) {
	if len(resp.Connections) > maxPerNode {
		resp.Connections, resp.Truncated = resp.Connections[:maxPerNode], true
	}
	for i, c := range resp.Connections {
		own := &iapmeshv1.Connection{
			Id: plainText(c.Id), Protocol: plainText(c.Protocol), Subject: plainText(c.Subject),
			Email: plainText(c.Email), Account: plainText(c.Account), Server: plainText(c.Server),
			Route: plainText(c.Route), SourceAddress: plainText(c.SourceAddress), SessionId: plainText(c.SessionId),
			FromNodeId: plainText(c.FromNodeId), AtServer: c.AtServer,
		}
		if c.StartedAt.IsValid() { // an invalid timestamp cannot be encoded as JSON
			own.StartedAt = timestamppb.New(c.StartedAt.AsTime())
		}
		resp.Connections[i] = own
	}
}
