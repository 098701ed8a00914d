package control_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// call passes one call from a node through the server's limiting interceptor. method looks like
// MeshService/Renew, and answer is the error that the handler returns.
func (w *fixture) call(node, method string, answer error) error {
	server := w.server(func() (string, error) { return node, nil }, nil)
	info := &grpc.UnaryServerInfo{FullMethod: "/iapmesh.v1." + method}
	_, err := server.Limit(w.t.Context(), nil, info,
		func(context.Context, any) (any, error) { return "answer", answer })
	return fault.FromStatus(err)
}

// Every RPC that nodes may call needs a row in rpctable that sets its limit. An RPC without a row is
// refused.
func TestEveryNodeRPCHasRateLimit(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	var calls []string
	for _, m := range iapmeshv1.MeshService_ServiceDesc.Methods {
		calls = append(calls, "MeshService/"+m.MethodName)
	}
	for _, s := range iapmeshv1.MeshService_ServiceDesc.Streams {
		calls = append(calls, "MeshService/"+s.StreamName)
	}
	if len(calls) < 12 {
		t.Errorf("found only %d RPCs, want at least 12: %v", len(calls), calls)
	}

	for _, name := range calls {
		if err := w.call("n-1", name, nil); err != nil {
			t.Errorf("%s: rpctable does not admit nodes: %v", name, err)
		}
	}

	wantKind(t, "a call without a row", w.call("n-1", "MeshService/New", nil), fault.Denied, "no node may call it")
	wantKind(t, "a call for administrators", w.call("n-1", "KeyService/IssueKey", nil), fault.Denied,
		"no node may call it")
}

func TestSearchesDoNotExhaustRecordingReadLimit(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	server := w.server(func() (string, error) { return "n-1", nil }, nil)
	info := &grpc.UnaryServerInfo{FullMethod: iapmeshv1.ReadingService_RecordReading_FullMethodName}
	search := &iapmeshv1.RecordReadingRequest{Search: &iapmeshv1.AuditSearch{}}

	var err error
	for i := 0; i < 10_000 && err == nil; i++ {
		_, err = server.Limit(t.Context(), search, info, func(context.Context, any) (any, error) { return "", nil })
	}
	wantKind(t, "a flood of searches", fault.FromStatus(err), fault.Exhausted, "too often")

	if err := w.call("n-1", "ReadingService/RecordReading", nil); err != nil {
		t.Errorf("RecordReading after a flood of searches: got error %v, want nil", err)
	}
}

func TestNodeWriteRPCsAreRateLimited(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	for _, name := range []string{"Confirm", "Renew", "AnnounceSigningKey", "Leave", "ProposeSuccessor",
		"CompleteRotation"} {
		name = "MeshService/" + name
		for range 1000 { // an honest node retries failed calls, so they must not count
			if err := w.call("n-1", name, errors.New("no leader")); fault.Is(err, fault.Exhausted) {
				t.Fatalf("%s: failed calls count against the limit, want them not to: %v", name, err)
			}
		}

		var err error
		taken := 0
		for ; err == nil && taken < 1000; taken++ {
			err = w.call("n-1", name, nil)
		}
		wantKind(t, name, err, fault.Exhausted, "too often: retry in ")
		if taken < 20 {
			t.Errorf("%s: only %d calls were accepted before the limit, want at least 20", name, taken)
		}
		if err := w.call("n-2", name, nil); err != nil {
			t.Errorf("%s from another node: got error %v, want nil because limits are per node", name, err)
		}
	}

	w.clock.advance(time.Minute)
	must.Do(t, w.call("n-1", "MeshService/Renew", nil))
}

func TestProxyCanEndUserSessions(t *testing.T) {
	t.Parallel()
	w := start(t)
	collector := w.joined(
		w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.Grants = []iapmeshv1.Role{iapmeshv1.Role_ROLE_AGGREGATOR} }),
		"collector", "eu-west", iapmeshv1.Role_ROLE_AGGREGATOR)
	end := func(node *joiner, session, token string) error {
		return errOf2(w.Provision.EndSession(t.Context(), node.id(),
			&iapmeshv1.EndSessionRequest{SessionId: session, Subject: "okta/eve", Token: token}))
	}

	must.Do(t, end(w.firstNode, "sid-1", "token sid-1 okta/ana"))
	revocation := w.view().Keyring.RevocationOf(withSubject("okta/ana"), "sid-1", w.view().Revision)
	if revocation == nil {
		t.Fatal("the session is not revoked after EndSession, want a revocation")
	}
	if left := revocation.ExpiresAt.Sub(w.clock.now()); left < 2*keyring.SessionTokenLife ||
		left > 3*keyring.SessionTokenLife {
		t.Errorf("the revocation lasts %s, want 2 to 3 times SessionTokenLife", left)
	}

	// The recorded user comes from the token, not from the node's request.
	if rs := w.auditLog.with(audit.KindRevocation, "value", "sid-1"); len(rs) != 1 ||
		rs[0].Actor.Subject != "node/"+w.firstNode.id() || rs[0].Detail["user"] != "okta/ana" {
		t.Errorf("revocation records = %+v, want one by the node, for the user okta/ana", rs)
	}
	wantKind(t, "a node that is no proxy", end(collector, "sid-2", "token sid-2 okta/ana"), fault.Denied,
		"not a proxy")

	// Ending a session without a matching token counts against a separate limit, and its record names no user.
	for session, token := range map[string]string{"invented-1": "", "invented-2": "token sid-1 okta/ana"} {
		must.Do(t, end(w.firstNode, session, token))
		must.Do(t, end(w.firstNode, session, token)) // repeating the call changes nothing
		if rs := w.auditLog.with(audit.KindRevocation, "value", session); len(rs) != 1 ||
			rs[0].Detail["user"] != "" || rs[0].Detail["reason"] == "signed out" {
			t.Errorf("records for session %s = %+v, want one that names no user and does not say \"signed out\"", session, rs)
		}
	}
}
