package console_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestConsoleAuditsSearchesAndExports(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	owner := signIn(t, mesh, mesh.In("eu-west"), ana)
	watch := func(path string, updates int) {
		stream := owner.watches(path)
		for range updates {
			if !stream.until("event: message") {
				t.Fatalf("the stream of %s ended", path)
			}
		}
	}

	owner.get("/audit?q=live&route=")
	watch("/audit?loaded=1&q=live&route=", 1)
	watch("/audit?loaded=1&q=live&route=", 1) // a reconnect
	watch("/audit?loaded=1&q=never-loaded", 2)
	for range 2 {
		owner.get("/audit?q=reloaded&loaded=1")
		owner.get("/audit.csv?q=file", "Accept", "text/event-stream")
	}
	owner.get("/requests/0123456789")
	owner.get("/access/requests/abcdefabcd")
	owner.posts("/audit/proof")
	owner.get("/recordings?user=last")

	want := [][2]string{
		{audit.ActionSearch, "text=live"}, {audit.ActionSearch, "text=never-loaded"},
		{audit.ActionSearch, "text=reloaded"}, {audit.ActionExport, "text=file"},
		{audit.ActionSearch, "text=reloaded"}, {audit.ActionExport, "text=file"},
		{audit.ActionSearch, "request_id=0123456789"}, {audit.ActionSearch, "request_id=abcdefabcd"},
		{audit.ActionExport, "all"}, {audit.ActionSearch, "user=last"},
	}
	var found []*iapmeshv1.QueryResponse
	mesh.Eventually("the searches are recorded", func() bool {
		found = mesh.Records(&iapmeshv1.QueryRequest{Kind: "search", User: ana})
		return len(found) >= len(want)
	})
	for i, w := range want {
		r, err := audit.Decode(found[i].Record)
		if err != nil || r.Detail["action"] != w[0] || !strings.Contains(r.Detail["filter"], w[1]) ||
			r.Actor.SessionID == "" || r.SourceIP == "" {
			t.Errorf("record %d is %s, want %q", i, found[i].Record, w)
		}
	}

	owner.sees("/audit?answer=search&q="+ana, "Searched the audit log", "text=live")
	owner.sees("/audit?user="+ana, "Signed in to the console")
	page := owner.sees("/audit?answer=admin", "Created ")
	if strings.Contains(page.text, "Searched the") {
		t.Errorf("searches are listed as changes: %s", page.text)
	}
}

func TestBlockPageListsAdminProfilesThatStayValid(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	signIn(t, mesh, mesh.In("eu-west"), ana).sees("/sessions/block?user="+ana,
		"does not end any stored administrator profile", "remain valid: "+mesh.Profile().Name+" (owner).")
}
