package proxy_test

import (
	"net/http"
	"reflect"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// recordsOf returns the audit records of the request that res answers.
func (mesh *testMesh) recordsOf(res response) []audit.Record {
	mesh.auditLog.mu.Lock()
	defer mesh.auditLog.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(mesh.auditLog.records), func(r audit.Record) bool {
		return r.RequestID != res.Header.Get("X-Request-Id")
	})
}

func TestShortRequestHasOneCombinedAuditRecord(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{ingresses: "127.0.0.0/8", app: smallResponse})
	cookie := mesh.ana()
	for name, ask := range map[string]func() response{
		"forwarded":       func() response { return mesh.get("billing.example.com", "/x", cookie) },
		"asked about":     func() response { return mesh.forwardAuth(byParts("GET", "billing.example.com", "/x"), cookie, nil) },
		"without a body":  func() response { return mesh.do(mesh.request("HEAD", "billing.example.com", "/x", cookie)) },
		"open to anybody": func() response { return mesh.get("open.example.com", "/x", nil) },
	} {
		waittest.Eventually(mesh.t, "one record of a request that is "+name, func() bool {
			res := ask()
			ask() // a second request on the same connection ensures that the first has finished
			records := mesh.recordsOf(res)
			if len(records) != 1 { // the request took more than 25 ms on a busy machine, so try again
				return false
			}
			if r := records[0]; r.Kind != audit.KindDecision || r.Decision != audit.Allow || r.Status != res.StatusCode ||
				r.BytesOut != int64(len(res.body)) || r.DurationMS <= 0 {
				t.Errorf("%s: record = %+v, want an allow decision with the response's status, size and duration", name, r)
			}
			return true
		})
	}
}

func TestSlowOrTruncatedResponseGetsSeparateOutcomeRecord(t *testing.T) {
	t.Parallel()
	var mesh *testMesh
	mesh = newTestMesh(t, options{app: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/slow" {
			mesh.awaitRecords(audit.KindDecision, 1) // the decision is recorded without waiting for the response
			return
		}
		w.Header().Set("Content-Length", "10")
		_, _ = w.Write([]byte("five "))
		_ = http.NewResponseController(w).Flush()
		panic(http.ErrAbortHandler)
	})})

	res := mesh.get("billing.example.com", "/slow", mesh.ana())
	waittest.Eventually(mesh.t, "the slow request has both a decision and an outcome record", func() bool { return len(mesh.recordsOf(res)) == 2 })
	if r := mesh.recordsOf(res); r[0].Status != 0 || r[1].Kind != audit.KindOutcome || r[1].Status != http.StatusOK {
		t.Errorf("records of the slow request = %+v, want a decision without a status, then an outcome with 200", r)
	}
	if r := mesh.recordsOf(res); r[1].Actor.Subject == "" || !reflect.DeepEqual(r[1].Actor, r[0].Actor) ||
		r[1].SourceIP != r[0].SourceIP || r[1].Path != "/slow" || r[1].Decision != "" {
		t.Errorf("records of the slow request = %+v, want the outcome to repeat the user, source and path, but not the decision",
			r)
	}

	cut, err := mesh.server.Client().Transport.RoundTrip(mesh.request(http.MethodGet, "billing.example.com", "/cut",
		mesh.ana()))
	if err != nil {
		t.Fatal(err)
	}
	cut.Body.Close()

	res = response{Response: cut}
	waittest.Eventually(mesh.t, "the truncated response has a separate outcome record", func() bool { return len(mesh.recordsOf(res)) == 2 })
	if r := mesh.recordsOf(res); r[1].Kind != audit.KindOutcome || r[1].BytesOut != 5 {
		t.Errorf("records of the truncated response = %+v, want an outcome with 5 bytes sent", r)
	}
}

func TestDeniedRequestCountsAsRefusalOnlyInDecisionRecord(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	stranger, _ := mesh.signInAs("okta/strangers")

	res := mesh.get("billing.example.com", "/", stranger)
	waittest.Eventually(mesh.t, "the request has both a decision and an outcome record", func() bool { return len(mesh.recordsOf(res)) == 2 })

	records := mesh.recordsOf(res)
	decision, outcome := auditfacts.Of(&records[0]), auditfacts.Of(&records[1])
	if decision.Refusals != 1 || outcome.Refusals != 0 || outcome.Result != auditfacts.Unknown {
		t.Errorf("facts of the decision = %+v and of the outcome = %+v, want one refusal in the decision, and none with an Unknown result in the outcome",
			decision, outcome)
	}
}

func TestOnFailureSettingAppliesIfAuditSpoolFillsDuringRequest(t *testing.T) {
	t.Parallel()
	for onFailure, want := range map[string]int{"refuse": http.StatusServiceUnavailable, "serve": http.StatusOK} {
		t.Run(onFailure, func(t *testing.T) {
			t.Parallel()
			var mesh *testMesh
			mesh = newTestMesh(t, options{routes: durableRoutes("before_answer", onFailure),
				app: http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
					mesh.auditLog.rejectWith(fault.New(fault.Exhausted, "no room"))
				})})
			cookie := mesh.ana()
			waittest.Eventually(mesh.t, "a request finishes without an audit record", func() bool {
				mesh.auditLog.rejectWith(nil)
				res := mesh.get("billing.example.com", "/", cookie)
				if len(mesh.recordsOf(res)) > 0 { // forwarding took more than 25 ms on a busy machine, so try again
					return false
				}
				mesh.auditLog.mu.Lock()
				defer mesh.auditLog.mu.Unlock()
				if res.StatusCode != want || !slices.Contains(mesh.auditLog.gaps, "billing exhausted") {
					t.Errorf("status = %d with the audit gaps %v, want %v and the gap \"billing exhausted\"",
						res.StatusCode, mesh.auditLog.gaps, want)
				}
				return true
			})
		})
	}
}
