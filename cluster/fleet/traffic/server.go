package traffic

import (
	"context"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Server serves NodeTrafficService.
type Server struct {
	iapmeshv1.UnimplementedNodeTrafficServiceServer

	Caller func(context.Context) *keyring.Node // returns nil if the caller is not a known node
	// Report is nil if the node serves no users, even if it has the proxy role.
	Report func(*iapmeshv1.GetNodeTrafficRequest) *iapmeshv1.GetNodeTrafficResponse
}

// GetNodeTraffic implements NodeTrafficService.
func (s *Server) GetNodeTraffic(
	ctx context.Context, req *iapmeshv1.GetNodeTrafficRequest,
) (*iapmeshv1.GetNodeTrafficResponse, error) {
	if n := s.Caller(ctx); n == nil || !n.Trusted() || !n.HasRole(keyring.RoleControl) {
		return nil, fault.New(fault.Denied, "only control nodes may read traffic counts")
	}

	if s.Report == nil {
		return &iapmeshv1.GetNodeTrafficResponse{}, nil
	}
	return s.Report(req), nil
}

// Report answers a request from the histories of a proxy, which are keyed by route name.
func Report(
	req *iapmeshv1.GetNodeTrafficRequest, started time.Time, routes map[string]*History,
) *iapmeshv1.GetNodeTrafficResponse {
	window := Window{Until: time.Unix(req.Until, 0), Day: req.Day}
	resp := &iapmeshv1.GetNodeTrafficResponse{Since: started.Unix()}

	if req.Route == "" {
		for name, history := range routes {
			total := &iapmeshv1.TrafficCounts{Route: name}
			history.each(window, func(_ int, s *slot) { s.addTo(total) })
			if total.Requests+total.Errors+total.Refused > 0 {
				resp.Counts = append(resp.Counts, total)
			}
		}
		return resp
	}

	if history := routes[req.Route]; history != nil {
		resp.Since = history.Since.Unix()
		history.each(window, func(i int, s *slot) {
			counts := &iapmeshv1.TrafficCounts{Interval: uint32(i)}
			s.addTo(counts)
			resp.Counts = append(resp.Counts, counts)
		})
	}
	return resp
}
