package proxy_test

import (
	"net/http"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

func afterAnswerMesh(t *testing.T) (*testMesh, *disk) {
	d := &disk{}
	return newTestMesh(t, options{routes: durableRoutes("after_answer", "refuse"), app: smallResponse, files: d.open,
		wait: 200 * time.Millisecond}), d
}

func TestAsyncAuditModeKeepsServingOnlyDuringBriefDiskStall(t *testing.T) {
	t.Parallel()
	mesh, d := afterAnswerMesh(t)
	cookie := mesh.ana()
	get := func() response { return mesh.get("billing.example.com", "/", cookie) }

	release := d.stall()
	defer release()
	first := get()
	if first.StatusCode != http.StatusOK || len(mesh.recordsOf(first)) == 0 {
		t.Fatalf("while the disk stalls: response = %d %s with audit records %v, want 200 and a record",
			first.StatusCode, first.body, mesh.recordsOf(first))
	}
	waittest.Eventually(mesh.t, "requests are refused because the first record is overdue", func() bool { return get().code() == "not_recorded" })

	release()
	waittest.Eventually(mesh.t, "requests succeed again", func() bool { return get().StatusCode == http.StatusOK })
}

func TestAsyncAuditModeRefusesRequestsAfterFailedWrite(t *testing.T) {
	t.Parallel()
	mesh, d := afterAnswerMesh(t)
	cookie := mesh.ana()

	d.failing.Store(true)
	mesh.get("billing.example.com", "/", cookie)
	waittest.Eventually(mesh.t, "the background write has failed", func() bool { return mesh.auditLog.Healthy() != nil })

	d.failing.Store(false)
	if res := mesh.get("billing.example.com", "/", cookie); res.code() != "not_recorded" {
		t.Errorf("response after a failed write = %d %s, want the code \"not_recorded\"", res.StatusCode, res.body)
	}
}

func TestDenialsAndStreamsWaitForDiskEvenInAsyncAuditMode(t *testing.T) {
	t.Parallel()
	mesh, d := afterAnswerMesh(t)
	defer d.stall()()
	staff, _ := mesh.signInAs("okta/staff")
	stream := mesh.request(http.MethodGet, "billing.example.com", "/", mesh.ana())
	stream.Header.Set("Accept", "text/event-stream")

	for name, res := range map[string]response{"stream": mesh.do(stream), "denial": mesh.get("billing.example.com", "/", staff)} {
		if res.code() != "not_recorded" {
			t.Errorf("%s while the disk stalls: response = %d %s, want the code \"not_recorded\"",
				name, res.StatusCode, res.body)
		}
	}
	mesh.awaitRecords(audit.KindDecision, 2)
}
