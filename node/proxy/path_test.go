package proxy_test

import (
	"net/http"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/audit"
)

func TestRequestIsAuthorizedAuditedAndForwarded(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	cookie, sid := mesh.signInAs("okta/finance", "okta/staff")
	r := mesh.request(http.MethodGet, "Billing.Example.com:8443", "/invoices/7?year=2026", cookie)
	r.AddCookie(&http.Cookie{Name: "theme", Value: "dark"})
	res := mesh.do(r)
	saw := res.echo(t)

	if saw.RequestURI != "/invoices/7?year=2026" || saw.Host != "billing.example.com:8443" {
		t.Errorf("the application received the URI %s for host %s, want /invoices/7?year=2026 for billing.example.com:8443",
			saw.RequestURI, saw.Host)
	}
	id := res.Header.Get("X-Request-Id")
	assertion := saw.Headers.Get("X-Iapmesh-Jwt-Assertion")
	if assertion == "" || id == "" {
		t.Fatalf("assertion = %q and request ID = %q, want both set", assertion, id)
	}

	delete(saw.Headers, "X-Iapmesh-Jwt-Assertion")
	delete(saw.Headers, "X-Iapmesh-Hops")
	if diff := cmp.Diff(http.Header{
		"Accept-Encoding": {"gzip"}, "Cookie": {"theme=dark"}, "User-Agent": {"Go-http-client/1.1"},
		"Cf-Access-Jwt-Assertion": {assertion}, "X-Forwarded-User": {"ana@example.com"},
		"X-Forwarded-Email":  {"ana@example.com"},
		"X-Forwarded-Groups": {"okta/finance"}, "X-Acme-Subject": {"okta/00u1"}, "Remote-Name": {"Ana"},
		"X-Forwarded-For": {"127.0.0.1"}, "X-Forwarded-Host": {"billing.example.com:8443"},
		"X-Forwarded-Proto": {"http"}, "X-Forwarded-Port": {"8443"},
		"Forwarded":    {"for=127.0.0.1;proto=http"},
		"X-Request-Id": {id}, "X-Iapmesh-Region": {"eu-west"},
	}, saw.Headers); diff != "" {
		t.Errorf("headers at the application (-want +got):\n%s", diff)
	}
	if got := res.Header.Get("X-Iapmesh-Region"); got != "eu-west" {
		t.Errorf("X-Iapmesh-Region of the response = %q, want eu-west", got)
	}

	decision := mesh.awaitRecords(audit.KindDecision, 1)[0]
	outcome := mesh.awaitRecords(audit.KindOutcome, 1)[0]
	if decision.Time.IsZero() || len(decision.Policies) != 1 || decision.Manifest == "" ||
		decision.Actor.SigningKID == "" {
		t.Errorf("decision record = %+v, want a time, one policy, a manifest and a signing key ID", decision)
	}

	decision.Status, decision.BytesOut, decision.DurationMS = 0, 0, 0 // these are set if the same record is also the outcome
	want := audit.Record{
		Kind: audit.KindDecision, Time: decision.Time, RequestID: id, Route: "billing", Method: "GET",
		Host: "billing.example.com", Path: "/invoices/7",
		SourceIP: "127.0.0.1", Destination: "http://" + mesh.app.Listener.Addr().String(), Decision: audit.Allow,
		Reason:   decision.Reason,
		Policies: decision.Policies, Manifest: decision.Manifest, Revision: audit.Revision(mesh.at), ViewAgeMS: 10,
		Region: "eu-west", Node: decision.Node,
		Actor: audit.Actor{
			Subject: "okta/00u1", Email: "ana@example.com", SessionID: sid, ProvisioningKey: "key-of-eu",
			MintingProvisioningKey: "key-of-eu", MintingNode: "eu", SigningKID: decision.Actor.SigningKID,
		},
	}
	if diff := cmp.Diff(want, decision); diff != "" {
		t.Errorf("decision record (-want +got):\n%s", diff)
	}

	if outcome.RequestID != id || outcome.Status != 200 || outcome.BytesOut != int64(len(res.body)) ||
		outcome.Kind == audit.KindOutcome && outcome.DecisionID.Node != "eu" {
		t.Errorf("outcome record = %+v, want the request's ID, status 200, the response size, and a link to the decision",
			outcome)
	}
}
