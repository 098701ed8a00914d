// Package refusedcalls provides the interceptors that decide which failed calls to the admin API count as
// refusals. Package adminrefusals rate limits and writes their audit records.
package refusedcalls

import (
	"context"
	"errors"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/callsource"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/cluster/rpctable"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/signin/adminrefusals"
	"github.com/iapmesh/iapmesh/node/signin/adminsession"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxTarget is the maximum length of a name that is copied from a request into a record. A longer value may
// be a secret key that was pasted instead of its name.
const maxTarget = 64

// API records the calls that the admin API refuses, whether in the role check or in a handler.
type API struct {
	Recorder *adminrefusals.Recorder
	Caller   func(context.Context) (control.Administrator, error)
	Now      func() time.Time
}

// call is an RPC that has failed. req is nil for a stream.
type call struct {
	method string
	req    proto.Message
	err    error
}

// Unary is the unary server interceptor. It must run before the interceptor that authorizes calls.
func (a API) Unary(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (any, error) {
	resp, err := handler(ctx, req)
	if err != nil {
		message, _ := req.(proto.Message)
		a.record(ctx, call{info.FullMethod, message, err})
	}
	return resp, err
}

// Stream is the streaming equivalent of Unary.
func (a API) Stream(
	srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler,
) error {
	err := handler(srv, ss)
	if err != nil {
		a.record(ss.Context(), call{method: info.FullMethod, err: err})
	}
	return err
}

func (a API) record(ctx context.Context, c call) {
	if record := a.recordOf(ctx, c); record != nil {
		c.describe(record.Detail)
		a.Recorder.Record(callsource.Of(ctx), record)
	}
}

// recordOf returns the audit record for a failed call. It returns nil if the failure is not a refusal, or is
// expected in normal use.
func (a API) recordOf(ctx context.Context, c call) *audit.Record {
	name, now := strings.TrimPrefix(strings.TrimPrefix(c.method, "/"), "iapmesh.v1."), a.Now()
	if _, ok := errors.AsType[*adminsession.InvalidError](c.err); ok {
		if c.followsSignOut(ctx) {
			return nil
		}
		return adminrefusals.OfSession(c.err, name, now)
	}
	if !c.isRefusal() {
		return nil
	}

	by, err := a.Caller(ctx)
	if by.Name == "" { // the session may have ended during the call
		return adminrefusals.OfSession(err, name, now)
	}
	if c.isProbe(by) {
		return nil
	}
	actor := audit.Actor{Subject: by.Name, Email: by.Email, SessionID: by.SessionID}
	return adminrefusals.Denied(actor, name, c.err, now)
}

// isRefusal reports whether the call failed because the caller may not make it, rather than because it was
// invalid or hit an error.
func (c call) isRefusal() bool {
	switch fault.CodeOf(c.err) {
	case diag.ErrorRoleRequired, diag.ErrorZoneBounds:
		return true
	case diag.ErrorNodeIsLeader:
		return false // the caller transfers the leadership and tries again
	}
	if _, ok := errors.AsType[*txn.OutdatedError](c.err); ok {
		return false // the caller upgrades the nodes and tries again
	}

	// Mutating calls have additional rules, such as that administrators cannot approve their own keys.
	row, _ := rpctable.Of(c.method)
	denied := fault.Is(c.err, fault.Denied) || fault.Is(c.err, fault.Unauthenticated)
	return denied && row.Mutates && !c.isDryRun()
}

// isProbe reports whether a refused read is expected in the role's normal work. The CLI, Terraform and the Go
// client try to read the status and the nodes, and continue without them if the caller is an editor. Viewers
// run doctor along with status. In the job of a pull request, every preview tries to list the users.
func (c call) isProbe(by control.Administrator) bool {
	switch c.method {
	case iapmeshv1.ClusterService_GetStatus_FullMethodName, iapmeshv1.NodeService_ListNodes_FullMethodName:
		return by.Role == keyring.Editor
	case iapmeshv1.DoctorService_Diagnose_FullMethodName:
		return by.Role == keyring.Viewer
	case iapmeshv1.AccessService_ListAccess_FullMethodName:
		return by.Job.Unreviewed
	}
	return false
}

// followsSignOut reports whether the call is a read that may have failed because its caller just signed out.
// The CLI watches the rollout of that change, and the console may be refreshing a page. The console itself
// records the next request that uses the session.
func (c call) followsSignOut(ctx context.Context) bool {
	who, _ := peer.FromContext(ctx)
	row, _ := rpctable.Of(c.method)
	return c.method == iapmeshv1.ClusterService_WatchRollout_FullMethodName || who.Node != nil && !row.Mutates
}

func (c call) isDryRun() bool {
	req, ok := c.req.(interface{ GetDryRun() bool })
	return ok && req.GetDryRun()
}

// describe adds the call's target to a record's details.
func (c call) describe(detail map[string]string) {
	if c.isDryRun() {
		detail["dry_run"] = "yes"
	}
	if info := fault.InfoOf(c.err); info.Code == diag.ErrorZoneBounds && len(info.Objects) > 0 {
		detail["objects"] = strings.Join(info.Objects, ",")
	}
	if c.req == nil {
		return
	}

	message := c.req.ProtoReflect()
	for _, name := range []protoreflect.Name{"name", "key", "node", "admin", "value", "id"} {
		field := message.Descriptor().Fields().ByName(name)
		if field == nil || field.Kind() != protoreflect.StringKind || field.IsList() {
			continue
		}
		if text := message.Get(field).String(); text != "" && len(text) <= maxTarget {
			detail["target"] = text
			return
		}
	}
}
