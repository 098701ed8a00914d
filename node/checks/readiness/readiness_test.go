package readiness_test

import (
	"testing"

	"google.golang.org/grpc/codes"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/iapmesh/iapmesh/node/checks/readiness"
	"github.com/iapmesh/iapmesh/testkit/must"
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
				t.Errorf("service %q: Check = %v and List = %v, want %s from both", service, checked, listed[service], want)
			}
		}
	}

	_, err := server.Check(t.Context(), &healthv1.HealthCheckRequest{Service: "other"})
	if status.Code(err) != codes.NotFound {
		t.Errorf("Check of an unknown service: got error %v, want NotFound", err)
	}
}
