package integration_test

import (
	"strings"
	"testing"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// All nodes of a test mesh share one certificate, which covers the console's host, so doctor must report
// the proxy that holds it.
func TestDoctorReportsProxyWhoseCertificateCoversConsoleHost(t *testing.T) {
	t.Parallel()
	mesh := nodetest.StartWithConsole(t, "eu-west")
	mesh.AddNode("us-east", "proxy")

	var found []*iapmeshv1.Check
	mesh.Eventually("doctor reports the certificate", func() bool {
		for _, c := range diagnose(t, mesh) {
			if strings.Contains(c.Cause, "covers the console's host "+nodetest.ConsoleHost) {
				found = append(found, c)
			}
		}
		return len(found) > 0
	})

	if len(found) != 1 || !strings.HasPrefix(found[0].Nodes[0], "us-east/") ||
		found[0].Result != iapmeshv1.CheckResult_CHECK_RESULT_NOT_CHECKED {
		t.Errorf("doctor's checks about the console certificate = %v, want one notice about the proxy in us-east", found)
	}
}
