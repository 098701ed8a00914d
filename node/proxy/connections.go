package proxy

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	endLater  = 5 * time.Second // see EndNodeConnectionRequest.later
	closeWait = 2 * time.Second // how long to wait for a connection to close after its access has ended

	maxCloseReason = 123 // bytes in a Close frame (RFC 6455 §5.5)
)

// Connections returns the open tunnels and pod connections that match filter, newest first. The filter may be
// nil.
func (p *Proxy) Connections(filter *iapmeshv1.ListConnectionsRequest) []*iapmeshv1.Connection {
	user, route, id := filter.GetUser(), filter.GetRoute(), filter.GetId()
	all := slices.DeleteFunc(p.gate.Connections(), func(c gate.Connection) bool {
		return !strings.HasPrefix(c.ID, id) || route != "" && route != c.Route ||
			user != "" && user != c.Subject && !strings.EqualFold(user, c.Email)
	})
	slices.SortFunc(all, func(a, b gate.Connection) int { return b.Started.Compare(a.Started) })
	out := make([]*iapmeshv1.Connection, len(all))
	for i, c := range all {
		out[i] = &iapmeshv1.Connection{Id: c.ID, Protocol: c.Protocol, Subject: c.Subject, Email: c.Email,
			Account: c.Account, Server: c.Server, Route: c.Route, StartedAt: timestamppb.New(c.Started),
			SessionId: c.SessionID, FromNodeId: c.Via, AtServer: c.AtServer}
		if c.Source.IsValid() {
			out[i].SourceAddress = c.Source.String()
		}
	}
	return out
}

// EndConnection closes a connection on behalf of an administrator, and reports whether the connection was
// found. The caller must have checked that the reason is a single printable line.
func (p *Proxy) EndConnection(ctx context.Context, req *iapmeshv1.EndNodeConnectionRequest) (found bool) {
	return p.EndNodeConnection(ctx, req).Found
}

// EndNodeConnection is like EndConnection, but also reports whether the connection has closed cleanly.
func (p *Proxy) EndNodeConnection(
	ctx context.Context, req *iapmeshv1.EndNodeConnectionRequest,
) *iapmeshv1.EndNodeConnectionResponse {
	var delay time.Duration
	if req.Later {
		delay = endLater
	}
	ctx, cancel := context.WithTimeout(ctx, closeWait)
	defer cancel()

	found, clean := p.gate.End(ctx, req.Id, &gate.EndedError{By: req.By, Reason: req.Reason}, delay)
	return &iapmeshv1.EndNodeConnectionResponse{Found: found, ClosedCleanly: clean}
}

// closeReason returns the reason to send in a WebSocket Close frame when access ends. "iapmesh connect" and
// kubectl print it.
func closeReason(cause error) string {
	if e, ok := errors.AsType[*gate.EndedError](cause); ok {
		return phrase.Clip("ended by an administrator: "+e.Reason, maxCloseReason-len("…"))
	}
	if idle, ok := errors.AsType[*gate.IdleError](cause); ok {
		return idle.Error()
	}
	return endedBy(cause).code
}
