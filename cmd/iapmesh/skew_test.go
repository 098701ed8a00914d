package main

import (
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// TestNewFeatureIsRefusedWhileAnyNodeRunsOlderRelease in e2e covers the other commands, against a real mesh of a newer release.
func TestApplyReplacesUnreadableResourceOnlyToRepairMesh(t *testing.T) {
	t.Parallel()
	stored := &iapmeshv1.GetResourcesResponse{Resources: []*iapmeshv1.Resource{
		{Kind: "Zone", Name: "new", Spec: []byte(`{"kind":"Zone","name":"new","planet":"mars"}`)}}}

	for leaderReadsIt, status := range map[bool]int{true: 1, false: 0} {
		profile := startFakeMesh(t, func(_ any, s grpc.ServerStream) error {
			if method, _ := grpc.Method(s.Context()); method == iapmeshv1.ConfigService_GetResources_FullMethodName {
				return s.SendMsg(stored)
			}

			req := new(iapmeshv1.ApplyRequest)
			switch err := s.RecvMsg(req); {
			case err != nil:
				return err
			case leaderReadsIt && !req.DryRun:
				t.Error("the CLI overwrote a resource that only the leader can read, want at most a dry run")
			case !leaderReadsIt && len(req.Resources) == 0:
				return fault.ToStatus(fault.New(fault.Invalid, "this leader cannot read a stored resource"))
			}
			return s.SendMsg(&iapmeshv1.ApplyResponse{Rollout: &iapmeshv1.Rollout{AllNodes: true}})
		})

		line := &commandLine{t: t, profile: profile}
		line.expectOutput(status, `unknown field "planet"`, "kind: Zone\nname: new\n", "apply", "-f", "-")
	}
}

func TestPruneAppliedKeepsUnreadableResource(t *testing.T) {
	t.Parallel()
	stored := &iapmeshv1.GetResourcesResponse{
		Resources: []*iapmeshv1.Resource{
			{Kind: "Zone", Name: "new", Spec: []byte(`{"kind":"Zone","name":"new","planet":"mars"}`)}},
		Writers: &iapmeshv1.ResourceWriters{AppliedByCaller: []string{"Zone/new"}},
	}
	profile := startFakeMesh(t, func(_ any, s grpc.ServerStream) error {
		if method, _ := grpc.Method(s.Context()); method == iapmeshv1.ConfigService_GetResources_FullMethodName {
			return s.SendMsg(stored)
		}

		req := new(iapmeshv1.ApplyRequest)
		if err := s.RecvMsg(req); err != nil {
			return err
		}
		if len(req.Delete) > 0 {
			t.Errorf("the request deletes %q, want no deletions", req.Delete)
		}
		return s.SendMsg(&iapmeshv1.ApplyResponse{Rollout: &iapmeshv1.Rollout{AllNodes: true}})
	})

	line := &commandLine{t: t, profile: profile}
	line.expectOutput(0, "Zone/new is not pruned", "{kind: Zone, name: other}",
		"apply", "-f", "-", "--prune-applied", "--yes")
}

func TestApplyFailsIfUnreadableResourceIsCreatedConcurrently(t *testing.T) {
	t.Parallel()
	var wasRead atomic.Bool
	profile := startFakeMesh(t, func(_ any, s grpc.ServerStream) error {
		if method, _ := grpc.Method(s.Context()); method != iapmeshv1.ConfigService_GetResources_FullMethodName {
			return s.SendMsg(&iapmeshv1.ApplyResponse{Rollout: &iapmeshv1.Rollout{AllNodes: true}})
		}

		// Someone creates the resource after the command's first read.
		stored := &iapmeshv1.GetResourcesResponse{Writers: &iapmeshv1.ResourceWriters{}}
		if wasRead.Swap(true) {
			stored.Resources = []*iapmeshv1.Resource{
				{Kind: "Zone", Name: "new", Spec: []byte(`{"kind":"Zone","name":"new","planet":"mars"}`)}}
		}
		return s.SendMsg(stored)
	})

	line := &commandLine{t: t, profile: profile}
	line.expectOutput(1, `unknown field "planet"`, "{kind: Zone, name: new}", "apply", "-f", "-", "--refuse-reverts")
}
