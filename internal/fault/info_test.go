package fault_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/fault"
)

func relay(err error) error { return fault.FromStatus(fault.ToStatus(err)) }

func TestInfoSurvivesGRPCStatusRoundTrips(t *testing.T) {
	t.Parallel()
	missing := fault.About(fault.New(fault.NotFound, "x"), "route/a")
	used := fault.WithCode(fault.New(fault.Conflict, "x"), "in_use", "group/a, \"b\"", "route/a")
	usedInfo := fault.Info{Code: "in_use", Objects: []string{"group/a, \"b\"", "route/a"}}

	for name, tc := range map[string]struct {
		err  error
		want fault.Info
	}{
		"nil":            {},
		"plain":          {errors.New("x"), fault.Info{Code: "internal"}},
		"default code":   {missing, fault.Info{Code: "not_found", Objects: []string{"route/a"}}},
		"changed kind":   {fault.Wrap(fault.Invalid, relay(missing)), fault.Info{Code: "invalid", Objects: []string{"route/a"}}},
		"wrapped":        {fmt.Errorf("delete: %w", used), usedInfo},
		"joined":         {errors.Join(used, missing), usedInfo},
		"wrapped status": {fault.Wrap(fault.Unavailable, fault.ToStatus(used)), usedInfo},
		"older node":     {status.Error(codes.NotFound, "x"), fault.Info{Code: "not_found"}},
		"unknown method": {status.Error(codes.Unimplemented, "x"), fault.Info{Code: "unimplemented"}},
	} {
		for hops, err := range []error{tc.err, relay(tc.err), relay(relay(tc.err))} {
			if diff := cmp.Diff(tc.want, fault.InfoOf(err)); diff != "" {
				t.Errorf("%s: InfoOf after %d hops (-want +got):\n%s", name, hops, diff)
			}
		}
	}
}

func TestLargeErrorInfoIsTruncatedToFitInGRPCTrailers(t *testing.T) {
	t.Parallel()
	var objects []string
	for i := range 1000 {
		objects = append(objects, fmt.Sprint("route/", i))
	}

	for _, length := range []int{10, 2048, 7000} {
		err := fault.About(fault.New(fault.Invalid, "%s", strings.Repeat("x", length)), objects...)
		size := length
		if s := status.Convert(fault.ToStatus(err)); len(s.Details()) > 0 {
			size += proto.Size(s.Proto()) * 4 / 3
		}

		got := relay(relay(err))
		if info := fault.InfoOf(got); size > 7000 || !info.Incomplete || got.Error() != err.Error() {
			t.Errorf("a message of %d bytes needs %d bytes of trailers and has the info %+v; want at most 7000 bytes, Incomplete set, and the message intact",
				length, size, info)
		}
	}
}
