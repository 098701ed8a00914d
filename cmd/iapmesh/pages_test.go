package main

import (
	"bytes"
	"cmp"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/emptypb"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// twoPages returns a fake leader with okta/new on the first page of each list, and okta/old on the second.
// If paging is false, it ignores filters and page tokens, as release 0.4 does.
func twoPages(paging bool) grpc.StreamHandler {
	page := func(wanted string) (user, next string) {
		if !paging {
			return "okta/new", ""
		}
		if wanted == "" {
			return "okta/new", "okta/old"
		}
		return wanted, ""
	}

	return func(_ any, stream grpc.ServerStream) error {
		switch method, _ := grpc.MethodFromServerStream(stream); method {
		case iapmeshv1.SessionService_ListSessions_FullMethodName:
			req := new(iapmeshv1.ListSessionsRequest)
			stream.RecvMsg(req)
			user, next := page(cmp.Or(req.Name, req.PageToken))
			resp := &iapmeshv1.ListSessionsResponse{Total: 2, NextPageToken: next, Paged: req.PageToken != ""}
			if paging && req.Name != "" {
				resp.Total = 1
			}
			if req.Consents {
				resp.Consents = []*iapmeshv1.Consent{{Subject: user}}
			} else {
				resp.Sessions = []*iapmeshv1.SessionStatus{{Subject: user}}
			}
			return stream.SendMsg(resp)
		case iapmeshv1.AccessService_ListAccess_FullMethodName:
			req := new(iapmeshv1.ListAccessRequest)
			stream.RecvMsg(req)
			user, next := page(req.PageToken)
			return stream.SendMsg(&iapmeshv1.ListAccessResponse{Allowed: 2, Counted: 2, NextPageToken: next, Paged: req.PageToken != "",
				Users: []*iapmeshv1.AccessUser{{Subject: user}}, Access: []*iapmeshv1.Access{{Subject: user}}})
		case iapmeshv1.ClusterService_GetStatus_FullMethodName:
			return stream.SendMsg(&iapmeshv1.GetStatusResponse{Status: &iapmeshv1.Status{}})
		}
		return stream.SendMsg(&emptypb.Empty{})
	}
}

func TestListsArePagedOrReportedIncomplete(t *testing.T) {
	t.Parallel()
	current, older := startFakeMesh(t, twoPages(true)), startFakeMesh(t, twoPages(false))

	for _, tc := range []struct {
		profile, command, want string
		fails                  bool
	}{
		{current, "get sessions", "not shown: 1 older", false},
		{current, "get sessions --all", "okta/old", false},
		{current, "get sessions okta/old", "okta/old", false},
		{current, "get consents --all", "okta/old", false},
		{current, "access --route app --limit 1", "not shown: 1 more", false},
		{current, "access --route app --limit 200000", "okta/old", false},
		{current, "get users", "okta/old", false},
		{older, "get users", "only 1 of 2 users", true},
		{older, "get devices", "list is incomplete", true},
		{older, "get sessions", "not shown: 1 older", false},
		{older, "get sessions okta/new", "warning: the list is incomplete", false},
		{older, "get sessions okta/old", "list is incomplete", true},
		{older, "get consents okta/old", "list is incomplete", true},
		{older, "access --route app --limit 200000", "not shown: 1 more", false},
	} {
		var stdout, stderr bytes.Buffer
		args := append(strings.Fields(tc.command), "--profile", tc.profile, "--timeout", patience.String())
		status := run(t.Context(), args, strings.NewReader(""), &stdout, &stderr)
		if out := stdout.String() + stderr.String(); !strings.Contains(out, tc.want) || (status != 0) != tc.fails {
			t.Errorf("%s (older leader: %v): exit status = %d, want failure = %v and %q in:\n%s",
				tc.command, tc.profile == older, status, tc.fails, tc.want, out)
		}
	}
}
