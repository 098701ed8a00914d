package auditscenario_test

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"crypto/x509"
	"encoding/pem"
	"io"
	"net"
	"net/http"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/derive"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/rpc"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/restore/backup"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/adminlogin"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

const refusedCall = "call.denied"

// administrator calls the API with a profile.
type administrator struct {
	person
	s       *scenario
	from    string
	profile profile.Profile
}

// administrator returns a client for the profile whose calls come from the given source address. It
// connects through a relay, because a profile cannot choose its source address.
func (s *scenario) administrator(p *profile.Profile, from string) *administrator {
	api := s.home.API()
	relay := serve(s.t, listen(), func(client net.Conn) {
		server, err := dialerFrom(from).Dial("tcp", api)
		if err != nil {
			return
		}
		go func() {
			io.Copy(server, client)
			server.Close()
		}()
		io.Copy(client, server)
	})

	a := &administrator{person: person{subject: "admin/" + p.Name}, s: s, from: from, profile: *p}
	a.profile.ControlNodes = []string{relay}
	return a
}

// apiCall is one call of the API. It returns the change's rollout, if there is one.
type apiCall func(context.Context, *profile.Client) (*iapmeshv1.Rollout, error)

func call[S, Req, Resp any](
	method func(S, context.Context, *Req, ...grpc.CallOption) (*Resp, error), req *Req, keep ...*Resp,
) apiCall {
	return func(ctx context.Context, client *profile.Client) (*iapmeshv1.Rollout, error) {
		resp, err := profile.Unary(ctx, client, method, req)
		if err != nil {
			return nil, err
		}

		for _, into := range keep {
			proto.Merge(any(into).(proto.Message), any(resp).(proto.Message))
		}
		if change, ok := any(resp).(interface{ GetRollout() *iapmeshv1.Rollout }); ok {
			return change.GetRollout(), nil
		}
		return nil, nil
	}
}

func (a *administrator) try(e *entry, c apiCall) (rollout *iapmeshv1.Rollout, err error) {
	client := must.Get(a.profile.Dial())
	defer client.Close()
	client.Patience = nodetest.Patience
	client.Waiting = func(error) { a.s.disturbed = true }

	e.by, e.from = a.person, a.from
	e.during = timed(func() { rollout, err = c(a.s.t.Context(), client) })
	return rollout, err
}

// does makes a change, adds it to the expected entries, and waits until all nodes have it.
func (a *administrator) does(e entry, c apiCall) {
	a.s.t.Helper()
	rollout, err := a.try(&e, c)
	if err != nil {
		a.s.t.Fatalf("the change %s failed: %v", &e, err)
	}

	e.change = true
	a.s.add(e)
	if rollout != nil {
		a.s.mesh.AwaitRollout(rollout)
	}
}

// isRefused makes a call that the administrator is not allowed to make, and adds the refusal to the
// expected entries.
func (a *administrator) isRefused(e entry, c apiCall) {
	a.s.t.Helper()
	e.kind, e.action, e.decision = audit.KindAdmin, cmp.Or(e.action, refusedCall), audit.Deny
	a.mustFail(&e, c)
	a.s.add(e)
}

func (a *administrator) mustFail(e *entry, c apiCall) {
	a.s.t.Helper()
	if _, err := a.try(e, c); !fault.Is(err, fault.Denied) && !fault.Is(err, fault.Unauthenticated) {
		a.s.t.Fatalf("%s: got error %v, want Denied or Unauthenticated", e, err)
	}
}

// reads makes a call that changes nothing. If the entry has no kind, the call must leave no audit record.
func (a *administrator) reads(e entry, c apiCall) {
	a.s.t.Helper()
	if _, err := a.try(&e, c); err != nil {
		a.s.t.Fatalf("the read %s failed: %v", &e, err)
	}
	if e.kind == kindSearch {
		e.during = period{} // the record's time is unpredictable, because it waits in a queue
	}
	if e.kind != "" {
		a.s.add(e)
	}
}

// applies applies YAML that changes the named routes.
func (a *administrator) applies(yaml string, routes ...string) {
	a.s.t.Helper()
	a.does(entry{kind: audit.KindAdmin, action: "apply", changedRoutes: routes}, apply(yaml))
}

func apply(yaml string) apiCall {
	req := &iapmeshv1.ApplyRequest{}
	for _, d := range must.Get(resource.Parse("mesh.yaml", []byte(yaml))) {
		req.Resources = append(req.Resources,
			&iapmeshv1.Resource{Kind: d.Ref().Kind, Name: d.Ref().Name, Spec: d.JSON})
	}
	return call(iapmeshv1.ConfigServiceClient.Apply, req)
}

// newAdmin returns the request for a stored profile, and the profile's private key.
func newAdmin(name string, role iapmeshv1.AdminRole) (*iapmeshv1.IssueAdminRequest, string) {
	key := ed25519.NewKeyFromSeed(derive.Random(ed25519.SeedSize))
	block := &pem.Block{Type: "PRIVATE KEY", Bytes: must.Get(x509.MarshalPKCS8PrivateKey(key))}
	return &iapmeshv1.IssueAdminRequest{Name: name, Role: role, Csr: must.Get(keyring.NewCSR(key))},
		string(pem.EncodeToMemory(block))
}

// issueViewer returns a new stored profile, and the request that it was issued for.
func (s *scenario) issueViewer(name, from string) (*administrator, *iapmeshv1.IssueAdminRequest) {
	req, key := newAdmin(name, iapmeshv1.AdminRole_ADMIN_ROLE_VIEWER)
	var issued iapmeshv1.IssueAdminResponse
	s.owner.does(entry{kind: audit.KindAdmin, action: "admin.issue", target: person{subject: "admin/" + name}},
		call(iapmeshv1.AdminServiceClient.IssueAdmin, req, &issued))

	p := s.mesh.Profile()
	p.Name, p.Key, p.Certificate = name, key, profile.CertificatePEM(issued.Certificate)
	return s.administrator(p, from), req
}

// viewerExceedsRole has a viewer make allowed reads, and then attempt calls that need a higher role.
func (s *scenario) viewerExceedsRole(recording string) {
	viewer, req := s.issueViewer("watcher", fromViewer)
	viewer.reads(entry{}, call(iapmeshv1.ClusterServiceClient.GetStatus, &iapmeshv1.GetStatusRequest{}))
	viewer.reads(entry{}, call(iapmeshv1.ConfigServiceClient.GetResources, &iapmeshv1.GetResourcesRequest{}))
	viewer.does(entry{kind: audit.KindAdmin, action: "admin.renew", target: viewer.person},
		call(iapmeshv1.AdminServiceClient.RenewAdmin, &iapmeshv1.RenewAdminRequest{Csr: req.Csr}))

	req, _ = newAdmin("second", iapmeshv1.AdminRole_ADMIN_ROLE_OWNER)
	viewer.isRefused(entry{}, call(iapmeshv1.AdminServiceClient.IssueAdmin, req))
	viewer.isRefused(entry{}, call(iapmeshv1.KeyServiceClient.IssueKey, &iapmeshv1.IssueKeyRequest{
		Name: "takeover", PublicKey: s.mesh.NewSecret().PublicKey(),
		Grants: []iapmeshv1.Role{iapmeshv1.Role_ROLE_CONTROL},
	}))

	viewer.isRefused(entry{action: "recording.denied"}, readRecording(recording))

	// Cause more refusals than a node records individually.
	const times = 70
	repeated := entry{kind: audit.KindAdmin, action: refusedCall, countedAs: audit.KindRefusals, times: times,
		decision: audit.Deny}
	repeated.during = timed(func() {
		for range times {
			viewer.mustFail(&repeated, call(iapmeshv1.AdminServiceClient.IssueAdmin, req))
		}
	})
	s.add(repeated)
}

// revokedProfileReturns has a revoked administrator call the API. It must be the last refusal of an
// administrator in the scenario, because nothing else identifies its records: the node writes them after it
// has aborted the TLS handshake, which the client may repeat.
func (s *scenario) revokedProfileReturns() {
	former, _ := s.issueViewer("former", fromFormer)
	s.owner.does(entry{kind: audit.KindAdmin, action: "admin.revoke", target: former.person},
		call(iapmeshv1.AdminServiceClient.RevokeAdmin, &iapmeshv1.RevokeAdminRequest{Admin: "former"}))

	e := entry{kind: audit.KindAdmin, action: refusedCall, quantity: oneOrMore, decision: audit.Deny}
	_, err := former.try(&e, func(ctx context.Context, client *profile.Client) (*iapmeshv1.Rollout, error) {
		return nil, client.CallNode(ctx, s.home.id, former.profile.ControlNodes[0],
			func(ctx context.Context, c grpc.ClientConnInterface, _ ...grpc.CallOption) error {
				_, err := iapmeshv1.NewClusterServiceClient(c).GetStatus(ctx, &iapmeshv1.GetStatusRequest{})
				return err
			})
	})
	if err == nil {
		s.t.Fatal("GetStatus with a revoked profile succeeded, want it refused")
	}

	e.during.to = e.during.to.Add(patience)
	s.add(e)
}

// editorExceedsZone has a zone's editor sign in to the CLI, and change a route inside and outside the zone.
func (s *scenario) editorExceedsZone() {
	mallory := userOf("mallory@example.com")
	var p *profile.Profile
	during := s.attempt("the editor signs in", func() (err error) {
		login := adminlogin.New(s.mesh, s.home.Region)
		login.Browser = s.browser(fromEditor, nil)
		p, err = login.Person(s.t.Context(), mallory.email)
		return err
	})
	s.add(entry{kind: audit.KindAdmin, action: "admin.login", during: during, by: mallory, from: fromEditor,
		decision: audit.Allow, session: p.Session.ID})

	editor := s.administrator(p, fromEditor)
	editor.person = mallory
	const fields = "answer: {status: 200}, identity_providers: [], allow: []"
	editor.does(entry{kind: audit.KindAdmin, action: "apply", changedRoutes: []string{"shop.web"},
		session: p.Session.ID},
		apply("{kind: Route, name: shop.web, zone: shop, hosts: [shop.example.com], "+fields+"}"))
	editor.isRefused(entry{session: p.Session.ID},
		apply("{kind: Route, name: outside, hosts: [outside.example.com], "+fields+"}"))
	editor.isRefused(entry{session: p.Session.ID},
		call(iapmeshv1.KeyServiceClient.RevokeKey, &iapmeshv1.RevokeKeyRequest{Key: "unknown"}))
}

// consoleUsersExceedRoles has a user without a role try to sign in to the console, and a viewer try to end
// a session there.
func (s *scenario) consoleUsersExceedRoles() {
	stranger := &client{person: userOf("mallory@example.com"), s: s, from: fromMallory}
	r := stranger.navigate(http.StatusForbidden, s.home.Console("/"), nil)
	s.add(entry{kind: audit.KindAdmin, action: "console.sign_in", during: r.during, by: stranger.person,
		from: stranger.from, decision: audit.Deny})

	viewer := s.signInToConsole("bob@example.com", fromBob)
	viewer.send(http.StatusOK, s.home.Console("/sessions"), "text/html", "")
	r = viewer.send(http.StatusForbidden, s.home.Console("/sessions"), "text/html", "do=end&value=0123456789")
	s.add(entry{kind: audit.KindAdmin, action: refusedCall, during: r.during, by: viewer.person,
		from: viewer.from, decision: audit.Deny})
}

func (s *scenario) signInToConsole(email, from string) *client {
	c := &client{person: userOf(email), s: s, from: from}
	r := c.navigate(http.StatusOK, s.home.Console("/sessions"), nil)
	s.add(entry{kind: audit.KindAdmin, action: "console.sign_in", during: r.during, by: c.person, from: from,
		decision: audit.Allow})
	return c
}

// direct is like call, for streaming RPCs and for services that profile.Unary does not know.
func direct(f func(context.Context, grpc.ClientConnInterface) error) apiCall {
	return func(ctx context.Context, client *profile.Client) (*iapmeshv1.Rollout, error) {
		return nil, client.Call(ctx,
			func(ctx context.Context, c grpc.ClientConnInterface, _ ...grpc.CallOption) error { return f(ctx, c) })
	}
}

func drain[Resp any](responses grpc.ServerStreamingClient[Resp], err error) error {
	if err != nil {
		return err
	}
	return rpc.Receive(responses, func(*Resp) error { return nil })
}

func readRecording(id string) apiCall {
	return direct(func(ctx context.Context, c grpc.ClientConnInterface) error {
		req := &iapmeshv1.ReadRecordingRequest{RequestId: id}
		return drain(iapmeshv1.NewRecordingServiceClient(c).ReadRecording(ctx, req))
	})
}

// ownerReads has the owner make each kind of read that leaves an audit record.
func (s *scenario) ownerReads(recording string) {
	s.owner.reads(entry{kind: audit.KindAdmin, action: "recording.read", request: recording},
		readRecording(recording))

	searches := func(action string, f func(context.Context, iapmeshv1.AuditServiceClient) error) {
		s.owner.reads(entry{kind: kindSearch, action: action},
			direct(func(ctx context.Context, c grpc.ClientConnInterface) error {
				return f(ctx, iapmeshv1.NewAuditServiceClient(c))
			}))
	}
	searches("audit.search", func(ctx context.Context, log iapmeshv1.AuditServiceClient) error {
		return drain(log.Query(ctx, &iapmeshv1.QueryRequest{User: "ana@example.com"}))
	})
	searches("audit.export", func(ctx context.Context, log iapmeshv1.AuditServiceClient) error {
		return drain(log.Fetch(ctx, &iapmeshv1.FetchRequest{}))
	})
	searches("audit.summarize", func(ctx context.Context, log iapmeshv1.AuditServiceClient) error {
		_, err := log.Summarize(ctx, &iapmeshv1.SummarizeRequest{ProvisioningKeys: []string{s.edge.key}})
		return err
	})

	s.owner.reads(entry{kind: audit.KindAdmin, action: "snapshot.save"},
		func(ctx context.Context, client *profile.Client) (*iapmeshv1.Rollout, error) {
			_, err := backup.Save(ctx, client)
			return nil, err
		})
}

// ownerTidiesUp changes and deletes a route, and sets and deletes a secret.
func (s *scenario) ownerTidiesUp() {
	const route = "{kind: Route, name: old, hosts: [old.example.com], identity_providers: [dev], " +
		"allow: [{authenticated: true}], answer: {status: 200, text: "
	s.owner.applies(route+"first}}", "old")
	s.owner.applies(route+"second}}", "old")
	s.owner.does(entry{kind: audit.KindAdmin, action: "apply", changedRoutes: []string{"old"}},
		call(iapmeshv1.ConfigServiceClient.Apply, &iapmeshv1.ApplyRequest{Delete: []string{"Route/old"}}))

	s.owner.does(entry{kind: audit.KindAdmin, action: "secret.set"},
		call(iapmeshv1.ConfigServiceClient.SetSecret,
			&iapmeshv1.SetSecretRequest{Name: "unused", Value: []byte("value")}))
	s.owner.does(entry{kind: audit.KindAdmin, action: "secret.delete"},
		call(iapmeshv1.ConfigServiceClient.DeleteSecret, &iapmeshv1.DeleteSecretRequest{Name: "unused"}))
}
