package control

import (
	"context"
	"path"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// callLimit is how often one node may make a call that writes to the replicated state.
type callLimit struct {
	every time.Duration // 0: no limit by rate
	burst int
}

// How often one proxy may have the leader keep a sign-in.
const (
	keepSignInEvery = 20 * time.Millisecond
	keepSignInBurst = 5000
)

// recordSearch stands for a RecordReading that reports a search. It has its own limit, so that a viewer's
// searches cannot keep owners from reading recordings.
const recordSearch = "RecordSearch"

// limitOf lists what nodes can call, and how often. Every node stores all that is written, and each commit
// costs the leader and its quorum, so a node that was taken over must not write without limit. A call
// without a row is refused.
func limitOf(call string) (limit callLimit, known bool) {
	switch call {
	case "Confirm", "Renew", "Leave": // each writes the node's own record, and adds none
		return callLimit{10 * time.Second, 60}, true
	// Keyring.MaxSessionKeys verify at a time; destroyed ones are forgotten after keyring.ForgetSigningKeys.
	case "AnnounceSigningKey":
		return callLimit{10 * time.Second, 60}, true
	// For keys that the node rotates, when they are due; keyring.MaxProposals for each.
	case "ProposeSuccessor", "CompleteRotation":
		return callLimit{time.Second, 200}, true
	case "ListConsents": // writes nothing
		return callLimit{}, true
	case "EndSession", "EndConsent": // signouts.go has bounds of its own
		return callLimit{}, true
	case "KeepSignIn": // beside the replicated state; signins has a bound for each node
		return callLimit{keepSignInEvery, keepSignInBurst}, true
	case "UseGrant": // one record of limited size for each sign-in
		return callLimit{keepSignInEvery, keepSignInBurst}, true
	case "AskForAccess", "AnswerAccessRequest": // grants bounds what is stored
		return callLimit{time.Second, 300}, true
	case "RecordReading": // aggregators alone may; each adds an audit record
		return callLimit{time.Second, 600}, true
	case recordSearch: // the same, but never in the spool's reserve
		return callLimit{20 * time.Millisecond, 2000}, true
	case "RenewSession": // writes at most what a provider answers
		return callLimit{}, true
	case "ServeProvider": // anybody can send such requests to a proxy; other limits apply to what they change
		return callLimit{10 * time.Millisecond, 1000}, true
	case "RelayJoin": // control nodes alone may; it needs a provisioning key, whose uses are counted
		return callLimit{}, true
	case "RecoverOwner": // control nodes alone may; each adds an administrator
		return callLimit{10 * time.Minute, 5}, true
	case "BeginAdminSession": // only control nodes may; provision limits the sessions of each subject
		return callLimit{}, true
	case "BeforeVote", "HandIn": // control nodes alone may
		return callLimit{}, true
	case "CheckNode", "CheckNetwork", "ProbeControlNodes": // control nodes alone may; they write nothing
		return callLimit{}, true
	case "ListNodeConnections", "EndNodeConnection", "GetNodeTraffic", "GetStatus": // the same
		return callLimit{}, true
	case "CommitDenial", "Deny": // each needs an administrator's signature, and writes once
		return callLimit{}, true
	case "Follow", "Report": // reports stay in the leader's memory, except addresses
		return callLimit{}, true
	}
	return callLimit{}, false
}

type nodeCall struct{ node, call string }

// Limit is the interceptor that applies limitOf and privateMayCall. A call that fails has written nothing and
// does not count, because nodes repeat it.
func (m *MeshServer) Limit(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (any, error) {
	call := path.Base(info.FullMethod)
	if reading, ok := req.(*iapmeshv1.RecordReadingRequest); ok && reading.GetSearch() != nil {
		call = recordSearch
	}

	limit, known := limitOf(call)
	if !known {
		return nil, fault.ToStatus(fault.New(fault.Denied, "%s: no node may call it: limitOf has no row for it",
			call))
	}
	if err := m.refusePrivate(ctx, call); err != nil {
		return nil, fault.ToStatus(err)
	}
	if limit.every == 0 {
		return handler(ctx, req)
	}
	node, err := m.Caller(ctx)
	if err != nil {
		return nil, fault.ToStatus(err)
	}
	now := m.Controller.Now()
	place := m.Controller.calls.Of(nodeCall{node, call}, rate.Every(limit.every), limit.burst).ReserveN(now, 1)
	if wait := place.DelayFrom(now); wait > 0 {
		place.CancelAt(now)
		m.Controller.Provision.RefusedCalls.WithLabelValues(call).Inc()
		m.Controller.Logger.WarnContext(ctx, "a node writes too often", "peer", node, "call", call)
		return nil, fault.ToStatus(fault.New(fault.Exhausted, "node %s is calling %s too often: retry in %s",
			node, call, wait.Round(time.Second)))
	}
	resp, err := handler(ctx, req)
	if err != nil {
		place.CancelAt(now)
	}
	return resp, err
}
