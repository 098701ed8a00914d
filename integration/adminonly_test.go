package integration_test

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// reports returns the number of warnings from a dry-run apply that contain text, and the doctor checks that
// contain it.
func (m *ciMesh) reports(text string) (warnings int, checks []*iapmeshv1.Check) {
	m.t.Helper()
	var applied *iapmeshv1.ApplyResponse
	var diagnosed *iapmeshv1.DiagnoseResponse
	must.Do(m.t, m.Try(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) (err error) {
		applied, err = iapmeshv1.NewConfigServiceClient(conn).Apply(ctx, &iapmeshv1.ApplyRequest{DryRun: true}, o...)
		if err == nil {
			diagnosed, err = iapmeshv1.NewDoctorServiceClient(conn).Diagnose(ctx, new(iapmeshv1.DiagnoseRequest), o...)
		}
		return err
	}))

	for _, c := range diagnosed.Checks {
		if strings.Contains(c.Cause, text) {
			checks = append(checks, c)
		}
	}
	return strings.Count(strings.Join(applied.Warnings, "\n"), text), checks
}

func TestAdminOnlyTokenRuleClearsServiceWarningAndStillAllowsLogin(t *testing.T) {
	t.Parallel()
	mesh := startCIMesh(t, "eu-west")
	job := mesh.job(mesh.token())

	warnings, checks := mesh.reports("lose the access of Service/shop")
	if warnings != 1 || len(checks) != 1 || checks[0].Result != iapmeshv1.CheckResult_CHECK_RESULT_NOT_CHECKED {
		t.Errorf("got %d warnings and the checks %v, want one of each and no finding", warnings, checks)
	}

	mesh.Apply(fmt.Sprintf("{kind: Service, name: deploy, groups: [apply], "+
		"tokens: [{issuer: %q, ca: %q, claims: {ref: main}, admin_only: true}]}", mesh.platform.URL, mesh.platform.CA))
	must.Do(t, job.write(), mesh.job(mesh.token()).write())
	if warnings, checks := mesh.reports("administrative Service"); warnings+len(checks) > 0 {
		t.Errorf("with admin_only: got %d warnings and the doctor checks %v, want none", warnings, checks)
	}
}
