package fault_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"testing"

	"google.golang.org/grpc/codes"

	"github.com/iapmesh/iapmesh/internal/fault"
)

func TestEveryKindHasUniqueGRPCCodeAndHTTPStatus(t *testing.T) {
	t.Parallel()
	codesSeen, statusesSeen := map[codes.Code]fault.Kind{}, map[int]fault.Kind{}
	for _, k := range fault.Kinds() {
		if other, taken := codesSeen[k.Code()]; taken {
			t.Errorf("%v and %v share the gRPC code %v, want distinct codes", k, other, k.Code())
		}
		if other, taken := statusesSeen[k.HTTPStatus()]; taken {
			t.Errorf("%v and %v share the HTTP status %d, want distinct statuses", k, other, k.HTTPStatus())
		}
		codesSeen[k.Code()], statusesSeen[k.HTTPStatus()] = k, k
		if got := fault.FromCode(k.Code()); got != k {
			t.Errorf("FromCode(%v.Code()) = %v, want the same kind", k, got)
		}
		if http.StatusText(k.HTTPStatus()) == "" {
			t.Errorf("HTTP status of %v = %d, want a known status", k, k.HTTPStatus())
		}
	}
}

func TestFromCodeMapsGRPCCodesToSpecificErrorKinds(t *testing.T) {
	t.Parallel()
	for c := codes.Canceled; c <= codes.Unauthenticated; c++ {
		if k := fault.FromCode(c); k == fault.Internal && c != codes.Internal && c != codes.Unknown &&
			c != codes.DataLoss && c != codes.Unimplemented {
			t.Errorf("FromCode(%v) = Internal, want a more specific kind", c)
		}
	}
}

func TestKindSurvivesGRPCStatusRoundTrip(t *testing.T) {
	t.Parallel()
	for _, k := range fault.Kinds() {
		sent := fmt.Errorf("join eu-west: %w", fault.New(k, "the reason"))
		got := fault.FromStatus(fault.ToStatus(sent))
		if fault.KindOf(got) != k || got.Error() != "join eu-west: the reason" {
			t.Errorf("error of kind %v after the round trip = %v %q, want the same kind and message",
				k, fault.KindOf(got), got)
		}
	}
}

func TestKindOfReturnsOutermostKindAndDefaultsToInternal(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		err  error
		want fault.Kind
	}{
		"plain":     {errors.New("x"), fault.Internal},
		"deadline":  {fmt.Errorf("wait: %w", context.DeadlineExceeded), fault.Unavailable},
		"outermost": {fault.Wrap(fault.Denied, fault.New(fault.NotFound, "x")), fault.Denied},
	} {
		if got := fault.KindOf(tc.err); got != tc.want {
			t.Errorf("%s: KindOf = %v, want %v", name, got, tc.want)
		}
	}

	if fault.Is(nil, fault.Internal) {
		t.Error("Is(nil, Internal) = true, want false")
	}
}
