// Package readiness serves the standard gRPC health service. The empty service name reports that the process
// is running, like /healthz, and the name "readiness" reports whether it should get traffic, like /readyz.
package readiness

import (
	"context"
	"time"

	"google.golang.org/grpc/health"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
)

const (
	service      = "readiness"
	pollInterval = 250 * time.Millisecond
)

// Server implements the gRPC health service. It evaluates readiness on demand, so its responses are never
// stale and an idle node does no work.
type Server struct {
	healthv1.HealthServer // handles all other service names
	ready                 func() bool
	stopping              <-chan struct{}
}

// NewServer returns a health service. It calls ready concurrently. When stopping is closed, watchers are
// updated immediately, because the node may be gone before the next poll.
func NewServer(ready func() bool, stopping <-chan struct{}) *Server {
	return &Server{HealthServer: health.NewServer(), ready: ready, stopping: stopping}
}

func (s *Server) current() *healthv1.HealthCheckResponse {
	if s.ready() {
		return &healthv1.HealthCheckResponse{Status: healthv1.HealthCheckResponse_SERVING}
	}
	return &healthv1.HealthCheckResponse{Status: healthv1.HealthCheckResponse_NOT_SERVING}
}

// Check returns the status of one service.
func (s *Server) Check(
	ctx context.Context, req *healthv1.HealthCheckRequest,
) (*healthv1.HealthCheckResponse, error) {
	if req.GetService() != service {
		return s.HealthServer.Check(ctx, req)
	}
	return s.current(), nil
}

// List returns the status of all services.
func (s *Server) List(
	ctx context.Context, req *healthv1.HealthListRequest,
) (*healthv1.HealthListResponse, error) {
	resp, err := s.HealthServer.List(ctx, req)
	if err != nil {
		return nil, err
	}

	resp.Statuses[service] = s.current()
	return resp, nil
}

// Watch sends the status of one service, and then each change.
func (s *Server) Watch(req *healthv1.HealthCheckRequest, stream healthv1.Health_WatchServer) error {
	if req.GetService() != service {
		return s.HealthServer.Watch(req, stream)
	}

	sent, stopping := healthv1.HealthCheckResponse_UNKNOWN, s.stopping
	for {
		if resp := s.current(); resp.Status != sent {
			if err := stream.Send(resp); err != nil {
				return err
			}
			sent = resp.Status
		}

		select {
		case <-stream.Context().Done():
			return stream.Context().Err()
		case <-stopping:
			stopping = nil
		case <-time.After(pollInterval):
		}
	}
}
