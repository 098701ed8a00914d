package node

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxUsageBytes bounds an answer of UsageService. A stolen proxy can invent any number of users.
const maxUsageBytes = 2 << 20

// usageServer serves UsageService from the index of this aggregator.
type usageServer struct {
	iapmeshv1.UnimplementedUsageServiceServer
	lastOpened func(ctx context.Context, subject, route string) ([]collect.Opened, time.Time, error)
	admit      func(context.Context) error // nil: an interceptor has checked the caller
	keep       time.Duration               // audit.keep; 0: for ever
	now        func() time.Time
}

// serveUsage serves UsageService to administrators and to control nodes.
func (a *assembly) serveUsage(admins, nodes grpc.ServiceRegistrar) {
	s := usageServer{lastOpened: a.collector.LastOpened, keep: time.Duration(a.config.Audit.Keep),
		now: a.env.Now}
	iapmeshv1.RegisterUsageServiceServer(admins, s)
	s.admit = auditLogForControl{assembly: a}.admit
	iapmeshv1.RegisterUsageServiceServer(nodes, s)
}

// ListLastOpened implements UsageService.
func (s usageServer) ListLastOpened(
	ctx context.Context, req *iapmeshv1.ListLastOpenedRequest,
) (*iapmeshv1.ListLastOpenedResponse, error) {
	if s.admit != nil {
		if err := s.admit(ctx); err != nil {
			return nil, err
		}
	}
	if req.Subject == "" && req.Route == "" {
		return nil, fault.New(fault.Invalid, "specify a subject or a route")
	}
	all, oldest, err := s.lastOpened(ctx, req.Subject, req.Route)
	if err != nil {
		return nil, err
	}
	// Retention deletes whole files, so one node's old records can outlive newer ones of another.
	if kept := s.now().Add(-s.keep); s.keep > 0 && kept.After(oldest) {
		oldest = kept
	}
	slices.SortFunc(all, func(a, b collect.Opened) int { return b.At.Compare(a.At) })
	out, size := &iapmeshv1.ListLastOpenedResponse{Since: state.Stamp(oldest)}, 0
	for _, o := range all {
		next := &iapmeshv1.LastOpened{Subject: o.Subject, Route: o.Route, At: state.Stamp(o.At)}
		if size += proto.Size(next) + 4; size > maxUsageBytes { // with its tag and length
			if o.At.After(oldest) {
				out.Since = next.At // so nobody who is left out counts as unused
			}
			break
		}
		out.Opened = append(out.Opened, next)
	}
	return out, nil
}
