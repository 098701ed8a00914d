package console_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/node/console"
	"github.com/iapmesh/iapmesh/node/nodetest"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// onlyOwnersGetContent records the arguments of a call at edge, which is only a proxy.
func onlyOwnersGetContent(t *testing.T, owner *admin, edge *nodetest.Region, application string) {
	t.Helper()
	mesh, west := owner.mesh, owner.at
	mesh.AwaitRollout(mesh.Apply(fmt.Sprintf("{kind: Route, name: tools, hosts: [echo.localhost], path: /tools, "+
		"mcp: {}, audit: {content: true}, allow: [{anyone: true}], upstreams: [{url: %q, region: edge}]}", application)))
	const arguments = `{"q":"<script>` + "\u202e" + `"}`
	var id string
	mesh.Eventually("the call is answered", func() bool {
		resp, err := owner.browser.Client.Post(west.URL(nodetest.EchoHost, "/tools"), "application/json",
			strings.NewReader(`{"jsonrpc":"2.0","id":1,"method":"tools/call","params":{"name":"find","arguments":`+
				arguments+`}}`))
		if err != nil {
			return false
		}
		id = resp.Header.Get("X-Request-Id")
		return owner.read(resp, nil).StatusCode == http.StatusTeapot
	})
	path := "/requests/" + id
	owner.sees(path, "Show the recording")
	if page := owner.sees(path+"/recording", `{"q":"<script>\u202e"}`); strings.Contains(page.text, "missing") ||
		!strings.Contains(page.html, "&lt;script&gt;") {
		t.Errorf("the transcript: %s", page.html)
	}
	if file := owner.get(path + "/recording.cast"); !strings.HasPrefix(file.html, `{"version":2,`) ||
		!strings.Contains(file.html, `<script>\u202e`) ||
		!strings.HasPrefix(file.Header.Get("Content-Disposition"), "attachment") {
		t.Errorf("the file: %v %s", file.Header, file.html)
	}
	if events := mesh.Records(&iapmeshv1.QueryRequest{Kind: "event", RequestId: id}); len(events) != 1 ||
		!strings.HasPrefix(events[0].Id, edge.NodeID()) {
		t.Errorf("only the node that connects to the application writes events: %v", events)
	}
	for _, r := range mesh.Records(&iapmeshv1.QueryRequest{RequestId: id}) {
		if strings.Contains(string(r.Record), "sha256") {
			t.Errorf("a viewer can test a guess of the arguments by %s", r.Record)
		}
	}

	viewer := signIn(t, mesh, west, bob)
	if page := viewer.sees(path, "owners can read it"); strings.Contains(page.text, "Show the recording") {
		t.Errorf("a viewer gets a link: %s", page.text)
	}
	for _, page := range []answer{viewer.get(path + "/recording"), viewer.get(path + "/recording.cast")} {
		if page.StatusCode != http.StatusForbidden || !strings.Contains(page.text, "needs the role owner") {
			t.Errorf("a viewer gets %s: %s", page.Status, page.text)
		}
	}
	for name, c := range map[string]struct {
		from            *nodetest.Region
		protocol, token string
		want            codes.Code
	}{
		"an owner": {west, peer.ProtoConsole, owner.token(), codes.OK},
		"a viewer": {west, peer.ProtoConsole, viewer.token(), codes.PermissionDenied},
		"a proxy":  {edge, peer.ProtoAudit, owner.token(), codes.PermissionDenied},
	} {
		stream, err := iapmeshv1.NewRecordingServiceClient(dial(t, steal(t, c.from), west, c.protocol)).ReadRecording(
			metadata.AppendToOutgoingContext(t.Context(), console.SessionMetadata, c.token),
			&iapmeshv1.ReadRecordingRequest{RequestId: id[:audit.ShortID]})
		if err == nil {
			_, err = stream.Recv()
		}
		if status.Code(err) != c.want {
			t.Errorf("%s asks the aggregator: %v", name, err)
		}
	}
	mesh.Eventually("the readings at the console and at the aggregator are recorded", func() bool {
		read := map[string]string{}
		for _, found := range mesh.Records(&iapmeshv1.QueryRequest{Kind: "admin"}) {
			if r, _ := audit.Decode(found.Record); r.Detail["action"] == "recording.read" {
				read[r.Detail["request"]] = r.Actor.Email
			}
		}
		return read[id] == ana && read[id[:audit.ShortID]] == ana
	})
}
