package console_test

import (
	"context"
	"crypto/ed25519"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/session"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// checkOnlyOwnersReadRecordings records the arguments of an MCP call at edge, which is only a proxy, and
// checks that only owners can read them.
func checkOnlyOwnersReadRecordings(t *testing.T, owner *consoleUser, edge *nodetest.Region, application string) {
	t.Helper()
	mesh, west := owner.mesh, owner.at
	mesh.AwaitRollout(mesh.Apply(fmt.Sprintf("{kind: Route, name: tools, hosts: [echo.localhost], path: /tools, "+
		"mcp: {}, audit: {content: true}, allow: [{anyone: true}], upstreams: [{url: %q, region: edge}]}", application)))

	const arguments = `{"q":"<script>` + "\u202e" + `"}`
	var id string
	mesh.Eventually("the application answers the MCP call", func() bool {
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
		t.Errorf("the transcript is incomplete or does not escape the arguments: %s", page.html)
	}
	if file := owner.get(path + "/recording.cast"); !strings.HasPrefix(file.html, `{"version":2,`) ||
		!strings.Contains(file.html, `<script>\u202e`) ||
		file.Header.Get("Content-Disposition") != `attachment; filename="recording-`+id[:audit.ShortID]+`.cast"` {
		t.Errorf("want a version 2 .cast attachment that contains the arguments, got headers %v and body %s",
			file.Header, file.html)
	}

	if events := mesh.Records(&iapmeshv1.QueryRequest{Kind: "event", RequestId: id}); len(events) != 1 ||
		!strings.HasPrefix(events[0].Id, edge.NodeID()) {
		t.Errorf("event records = %v, want one, written by the node that connects to the application", events)
	}
	for _, r := range mesh.Records(&iapmeshv1.QueryRequest{RequestId: id}) {
		if strings.Contains(string(r.Record), "sha256") {
			t.Errorf("a record that viewers can read contains a hash, which would let them test guesses of the arguments: %s",
				r.Record)
		}
	}

	viewer := signIn(t, mesh, west, bob)
	for who, link := range map[*consoleUser]string{owner: path + `/recording"`, viewer: path + `"`} {
		list := who.sees("/recordings?route=tools&server=ECHO", "1 recording", "Tool echo.localhost",
			id[:audit.ShortID],
			"iapmesh get recordings --route tools --server ECHO")
		if !strings.Contains(list.html, link) || strings.Contains(list.text, "script") {
			t.Errorf("the list of recordings shows recorded content or lacks the link %s: %s", link, list.html)
		}
	}

	event := recordLinkAfter(t, viewer.sees("/audit?answer=event&request="+id, "1 entry"), "<tbody")
	if page := viewer.sees(event, "detail.event", "--kind event"); strings.Contains(page.text, "script") {
		t.Errorf("the page of an event shows its content to a viewer: %s", page.text)
	}

	for _, other := range []string{"user=" + bob, "route=near", "server=db",
		"last=2020-01-01", "first=2999-01-01"} {
		page := viewer.sees("/recordings?"+other, "No matching recordings")
		if strings.Contains(page.text, "full email address") != strings.HasPrefix(other, "user=") {
			t.Errorf("search %s: want the hint about the full email address only for user searches, got: %s", other, page.text)
		}
	}
	viewer.sees("/recordings?first=2020-01-02&zone=Asia/Tokyo", "--since 2020-01-02T00:00:00+09:00")
	viewer.sees("/recordings?first=2020-01-02&last=2020-01-01", "The search did not run", "before the first day")

	if page := owner.get("/requests/not-a-request/recording"); !strings.Contains(page.text, "is not a request id") {
		t.Errorf("a malformed request ID gets %s, want the text \"is not a request id\": %s", page.Status, page.text)
	}
	if page := viewer.sees(path, "owners can read it"); strings.Contains(page.text, "Show the recording") {
		t.Errorf("a viewer is offered a link to the recording, want none: %s", page.text)
	}
	for _, page := range []consolePage{viewer.get(path + "/recording"), viewer.get(path + "/recording.cast")} {
		if page.StatusCode != http.StatusForbidden || !strings.Contains(page.text, "requires the role owner") {
			t.Errorf("recording as a viewer: status = %s, want 403 requiring the role owner: %s", page.Status, page.text)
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
		stream, err := iapmeshv1.NewRecordingServiceClient(dial(t, stealIdentity(t, c.from), west, c.protocol)).ReadRecording(
			metadata.AppendToOutgoingContext(t.Context(), session.MetadataKey, c.token),
			&iapmeshv1.ReadRecordingRequest{RequestId: id[:audit.ShortID]})
		if err == nil {
			_, err = stream.Recv()
		}
		if status.Code(err) != c.want {
			t.Errorf("ReadRecording at the aggregator as %s: got error %v, want code %v", name, err, c.want)
		}
	}

	mesh.Eventually("the reads through the console and through the aggregator are both recorded", func() bool {
		read := map[string]string{}
		for _, found := range mesh.Records(&iapmeshv1.QueryRequest{Kind: "admin"}) {
			if r, _ := audit.Decode(found.Record); r.Detail["action"] == "recording.read" {
				read[r.Detail["request"]] = r.Actor.Email
			}
		}
		return read[id] == ana && read[id[:audit.ShortID]] == ana && len(read) == 2
	})

	awaitRefusedReading(mesh, id, west)                 // at the console
	awaitRefusedReading(mesh, id[:audit.ShortID], west) // over gRPC
	for range 100 {                                     // as many records as an explanation reads in its first query
		owner.get(path + "/recording.cast")
	}

	for _, asked := range []string{id, id[:audit.ShortID]} {
		for _, req := range []*iapmeshv1.QueryRequest{{Kind: "admin", Text: asked},
			{Kind: "admin", RequestId: asked}} {
			mesh.Eventually("a search for the request ID finds all 103 records of reads", func() bool { return len(mesh.Records(req)) == 103 })
		}
		viewer.sees("/requests/"+asked, "owners can read it")
		if page := viewer.sees("/audit?q=" + asked); !strings.Contains(page.html, path+`">Requested recording `) {
			t.Errorf("no audit row about a read links to the request: %s", page.html)
		}
	}
	checkControlNodeRecordsEachRead(t, viewer, edge)
}

// checkControlNodeRecordsEachRead reads a recording as the CLI does, at an aggregator that is not a control
// node. It stops the control node, so the mesh is unusable afterwards.
func checkControlNodeRecordsEachRead(t *testing.T, viewer *consoleUser, edge *nodetest.Region) {
	t.Helper()
	mesh, west := viewer.mesh, viewer.at
	key := mesh.IssueKey("store", func(r *iapmeshv1.IssueKeyRequest) {
		r.Grants = []iapmeshv1.Role{iapmeshv1.Role_ROLE_AGGREGATOR}
	})
	store := mesh.AddNodeWithKey(key.File, "store", "aggregator")
	id := store.NodeID()

	client, err := mesh.Profile().Dial()
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()

	readAs := func(client *profile.Client, within time.Duration) error {
		ctx, cancel := context.WithTimeout(t.Context(), within)
		defer cancel()
		return client.CallNode(ctx, id, store.API(),
			func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
				stream, err := iapmeshv1.NewRecordingServiceClient(conn).ReadRecording(ctx,
					&iapmeshv1.ReadRecordingRequest{RequestId: "0123456789"}, o...)
				if err == nil {
					_, err = stream.Recv()
				}
				if errors.Is(err, io.EOF) {
					return nil
				}
				return err
			})
	}
	read := func(within time.Duration) error { return readAs(client, within) }

	if err := read(nodetest.Patience); err != nil {
		t.Fatal(err)
	}

	var r audit.Record
	mesh.Eventually("the read of the recording is in the audit log", func() bool {
		all := slices.Concat(west.Records(&iapmeshv1.QueryRequest{Kind: "admin"}),
			store.Records(&iapmeshv1.QueryRequest{Kind: "admin"}))
		return slices.ContainsFunc(all, func(found *iapmeshv1.QueryResponse) bool {
			r, _ = audit.Decode(found.Record)
			return r.Detail["action"] == "recording.read" && r.Detail["request"] == "0123456789"
		})
	})
	owner, isAdmin := strings.CutPrefix(r.Actor.Subject, "admin/")
	if !isAdmin || r.Node != west.NodeID() || r.Detail["aggregator"] != id {
		t.Errorf("record of the read = %+v, want it written by the control node, naming the administrator and the aggregator",
			r)
	}

	for name, from := range map[string]*nodetest.Region{owner: edge, "nobody": store} {
		_, err := iapmeshv1.NewReadingServiceClient(dial(t, stealIdentity(t, from), west, peer.ProtoMesh)).RecordReading(
			t.Context(), &iapmeshv1.RecordReadingRequest{Admin: name, RequestId: "0123456789"})
		if status.Code(err) != codes.PermissionDenied {
			t.Errorf("RecordReading from node %s for administrator %s: got error %v, want PermissionDenied",
				from.Name, name, err)
		}
	}

	asViewer := dialAsRecordingViewer(t, mesh)
	mesh.Eventually("the aggregator refuses a viewer", func() bool {
		err := readAs(asViewer, nodetest.Patience)
		return err != nil && strings.Contains(err.Error(), "requires the role owner")
	})
	awaitRefusedReading(mesh, "0123456789", west, store)

	store.Stop()
	viewer.sees("/recordings", "ggregator store-1")
	store.Start()
	store.AwaitReady()
	mesh.Eventually("the restarted aggregator serves recordings again", func() bool { return read(nodetest.Patience) == nil })

	west.Stop()
	if read(500*time.Millisecond) == nil {
		t.Error("the aggregator served a recording although no control node could record the read, want an error")
	}
}

// awaitRefusedReading waits until one of the aggregators has the record of a refused request for a recording.
func awaitRefusedReading(mesh *nodetest.Mesh, request string, aggregators ...*nodetest.Region) {
	mesh.Eventually("the refused reading of "+request+" is recorded", func() bool {
		for _, aggregator := range aggregators {
			for _, found := range aggregator.Records(&iapmeshv1.QueryRequest{Kind: "admin", Decision: audit.Deny}) {
				r, _ := audit.Decode(found.Record)
				if r.Detail["action"] == "recording.denied" && r.Detail["request"] == request && r.Actor.Subject != "" {
					return true
				}
			}
		}
		return false
	})
}

// dialAsRecordingViewer issues a profile with the role viewer, and connects as the CLI does.
func dialAsRecordingViewer(t *testing.T, mesh *nodetest.Mesh) *profile.Client {
	t.Helper()
	_, key, _ := ed25519.GenerateKey(nil)
	csr, _ := keyring.NewCSR(key)
	der, _ := x509.MarshalPKCS8PrivateKey(key)

	viewer := mesh.Profile()
	viewer.Name, viewer.Key = "auditor", string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}))
	if err := mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		resp, err := iapmeshv1.NewAdminServiceClient(conn).IssueAdmin(ctx,
			&iapmeshv1.IssueAdminRequest{Name: viewer.Name, Csr: csr, Role: iapmeshv1.AdminRole_ADMIN_ROLE_VIEWER}, o...)
		viewer.Certificate = profile.CertificatePEM(resp.GetCertificate())
		return err
	}); err != nil {
		t.Fatal(err)
	}

	client, err := viewer.Dial()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	return client
}
