package main

import (
	"testing"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// TestFeatureGate in e2e runs the other commands against a real newer mesh.
func TestApplyReplacesUnreadableResourceOnlyToRepairMesh(t *testing.T) {
	t.Parallel()
	stored := &iapmeshv1.GetResourcesResponse{Resources: []*iapmeshv1.Resource{
		{Kind: "Zone", Name: "new", Spec: []byte(`{"kind":"Zone","name":"new","planet":"mars"}`)}}}

	for leaderReadsIt, status := range map[bool]int{true: 1, false: 0} {
		profile := hostileMesh(t, func(_ any, s grpc.ServerStream) error {
			if method, _ := grpc.Method(s.Context()); method == iapmeshv1.ConfigService_GetResources_FullMethodName {
				return s.SendMsg(stored)
			}

			req := new(iapmeshv1.ApplyRequest)
			switch err := s.RecvMsg(req); {
			case err != nil:
				return err
			case leaderReadsIt && !req.DryRun:
				t.Error("the resource was overwritten")
			case !leaderReadsIt && len(req.Resources) == 0:
				return fault.ToStatus(fault.New(fault.Invalid, "this leader cannot read a stored resource"))
			}
			return s.SendMsg(&iapmeshv1.ApplyResponse{Rollout: &iapmeshv1.Rollout{AllNodes: true}})
		})

		line := &commandLine{t: t, profile: profile}
		line.says(status, `unknown field "planet"`, "kind: Zone\nname: new\n", "apply", "-f", "-")
	}
}
