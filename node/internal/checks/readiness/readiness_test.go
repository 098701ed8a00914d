package readiness_test

import (
	"testing"

	"google.golang.org/grpc/codes"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/iapmesh/iapmesh/internal/testkit/must"
	"github.com/iapmesh/iapmesh/node/internal/checks/readiness"
)

func TestOnlyTheNamedServiceFollowsReadiness(t *testing.T) {
	t.Parallel()
	var ready bool
	server := readiness.NewServer(func() bool { return ready }, nil)

	for _, current := range []string{"NOT_SERVING", "SERVING", "NOT_SERVING"} {
		ready = current == "SERVING"
		listed := must.Get(server.List(t.Context(), &healthv1.HealthListRequest{})).Statuses
		for service, want := range map[string]string{"": "SERVING", "readiness": current} {
			checked := must.Get(server.Check(t.Context(), &healthv1.HealthCheckRequest{Service: service}))
			if checked.Status.String() != want || listed[service].GetStatus().String() != want {
				t.Errorf("%q: Check says %v and List says %v, want %s", service, checked, listed[service], want)
			}
		}
	}

	_, err := server.Check(t.Context(), &healthv1.HealthCheckRequest{Service: "other"})
	if status.Code(err) != codes.NotFound {
		t.Errorf("an unknown service: %v", err)
	}
}
