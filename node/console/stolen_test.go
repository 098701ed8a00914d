package console_test

import (
	"context"
	"crypto/ed25519"
	"crypto/tls"
	"net"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/console"
	"github.com/iapmesh/iapmesh/node/console/internal/session"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	usersession "github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// stealIdentity reads a node's keys from its data directory, as an attacker with access to the disk would.
func stealIdentity(t *testing.T, r *nodetest.Region) *identity.Identity {
	t.Helper()
	id, err := identity.Read(t.Context(), seal.Directory{Path: r.DataDir()})
	if err != nil {
		t.Fatal(err)
	}
	return id
}

// forgeOwnerSession signs a console session with an owner's group, using the given node ID and key.
func forgeOwnerSession(t testing.TB, nodeID string, key ed25519.PrivateKey) string {
	t.Helper()
	token, err := session.Sign(nodeID, key, session.TypeSession, console.Session{ID: "FORGED", Subject: "dev/thief",
		Groups: []string{"dev/engineering"}, Revision: "1.1", Expires: time.Now().Add(time.Hour).Unix()})
	if err != nil {
		t.Fatal(err)
	}
	return token
}

// dial connects to a node with a stolen node's certificate.
func dial(t *testing.T, stolen *identity.Identity, at *nodetest.Region, protocol string) *grpc.ClientConn {
	t.Helper()
	presented, err := stolen.Present()
	if err != nil {
		t.Fatal(err)
	}
	dialer := &tls.Dialer{Config: &tls.Config{InsecureSkipVerify: true, NextProtos: []string{protocol},
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return presented.Certificate(), nil }}}
	conn, err := grpc.NewClient("passthrough:///"+at.API(), grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			return dialer.DialContext(ctx, "tcp", address)
		}))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

// trySuspendKey calls SuspendKey at a node, with a stolen node's certificate and the given session token.
func trySuspendKey(t *testing.T, stolen *identity.Identity, at *nodetest.Region, protocol, token string) error {
	t.Helper()
	_, err := iapmeshv1.NewKeyServiceClient(dial(t, stolen, at, protocol)).SuspendKey(
		metadata.AppendToOutgoingContext(t.Context(), session.MetadataKey, token), &iapmeshv1.SuspendKeyRequest{Key: "spare"})
	return err
}

func TestCompromisedProxyCannotActAsAdministrator(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	west, edge := mesh.In("eu-west"), mesh.AddNode("edge", "proxy")
	mesh.IssueKey("spare", nil)
	proxy, control := stealIdentity(t, edge), stealIdentity(t, west)
	owner := signIn(t, mesh, west, ana)

	// Get the session that the proxy issues to an owner who opens an application through it.
	owner.read(owner.browser.SignIn(t.Context(), edge.URL(nodetest.EchoHost, "/"), ana, mesh.Password(ana)))
	made, ok := owner.browser.Cookie(edge.URL(nodetest.SignInHost, "/"), usersession.CookieName)
	if !ok {
		t.Fatal("the owner has no session at the sign-in host")
	}

	for name, token := range map[string]string{
		"an owner's session that the proxy made":        made.Value,
		"signed with its node key":                      forgeOwnerSession(t, proxy.NodeID, proxy.NodeKey()),
		"signed with its session key":                   forgeOwnerSession(t, proxy.NodeID, proxy.SessionKey()),
		"signed in the name of the control node":        forgeOwnerSession(t, control.NodeID, proxy.NodeKey()),
		"signed with the session key of a node's proxy": forgeOwnerSession(t, control.NodeID, control.SessionKey()),
	} {
		thief := signedOutUser(t, mesh, west).withSession(token)
		if thief.isSignedIn() || thief.posts("/keys/spare", "do", "suspend").StatusCode != http.StatusForbidden {
			t.Errorf("%s: the console accepts the token, want it rejected", name)
		}
		// Even if a console accepted the token, the leader must reject it.
		if err := trySuspendKey(t, control, west, peer.ProtoConsole, token); status.Code(err) != codes.Unauthenticated {
			t.Errorf("%s: SuspendKey at the leader returned error %v, want Unauthenticated", name, err)
		}
	}

	for _, protocol := range []string{peer.ProtoConsole, peer.ProtoAdmin, peer.ProtoMesh} {
		if trySuspendKey(t, proxy, west, protocol, owner.token()) == nil {
			t.Errorf("protocol %s: the leader accepted a proxy's call with an owner's session, want an error", protocol)
		}
	}
	owner.sees("/keys/spare", "spare active")

	_, err := iapmeshv1.NewUsageServiceClient(dial(t, proxy, west, peer.ProtoAudit)).ListLastOpened(t.Context(),
		&iapmeshv1.ListLastOpenedRequest{Route: "echo"})
	if status.Code(err) != codes.PermissionDenied {
		t.Errorf("ListLastOpened from a proxy: got error %v, want PermissionDenied", err)
	}

	// The same forgery succeeds with a control node's key, which shows that the others failed because of their
	// keys.
	if err := trySuspendKey(t, control, west, peer.ProtoConsole, forgeOwnerSession(t, control.NodeID, control.NodeKey())); err != nil {
		t.Errorf("SuspendKey with a session signed by a control node's key: got error %v, want nil", err)
	}
}

func TestCompromisedProxyCannotForgeAdministratorEmail(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	west, edge := mesh.In("eu-west"), mesh.AddNode("edge", "proxy")
	a, b := signIn(t, mesh, west, ana), signIn(t, mesh, west, bob)
	subject := recorded(t, mesh, ana, "console.sign_in").Actor.Subject

	leader := iapmeshv1.NewMeshServiceClient(dial(t, stealIdentity(t, edge), west, peer.ProtoMesh))
	invent := func(email string) error {
		_, err := leader.KeepSignIn(t.Context(), &iapmeshv1.KeepSignInRequest{SignIn: &iapmeshv1.SignIn{
			SessionId: "INVENTED", RenewalKey: strings.Repeat("k", 43), SignedInAt: timestamppb.Now(),
			CheckedAt: timestamppb.Now(), Revision: mesh.Status().Revision,
			Identity: &iapmeshv1.UserIdentity{Subject: subject, Email: email}}})
		return err
	}

	if err := invent(strings.Repeat("a", 400<<10)); status.Code(err) != codes.InvalidArgument {
		t.Errorf("KeepSignIn with a 400 KiB email address: got error %v, want InvalidArgument", err)
	}
	if err := invent(mallory); err != nil {
		t.Fatal(err)
	}

	a.changes("/sessions/block?user=somebody", "do", "dev/somebody")
	b.sees("/sessions", "by "+ana)
	b.sees("/sessions/block?user="+mallory, "No account for") // the forged address must not lead to the owner's account
	b.sees("/sessions/block?user="+ana, subject, "It signed in to the console", ana+" are refused too")
}

// A stolen proxy can redirect an owner's browser, and it sees the authorization code that returns to the
// sign-in host. So it can obtain a code for the PKCE challenge and nonce of its own sign-in attempt at the
// console. The console must reject that code.
func TestConsoleRejectsAuthorizationCodeSentToProxy(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	west := mesh.In("eu-west")
	for redirect, works := range map[string]bool{
		west.URL(nodetest.SignInHost, "/.iapmesh/callback"): false,
		west.Console("/.iapmesh/callback"):                  true, // no proxy sees this callback
	} {
		thief := signedOutUser(t, mesh, west)
		ask, err := url.Parse(thief.get("/").Header.Get("Location"))
		if err != nil {
			t.Fatal(err)
		}
		query := ask.Query()
		query.Set("redirect_uri", redirect)
		ask.RawQuery = query.Encode()

		// The owner's browser has no sign-in attempt with this state, so it stays at the URL that contains the
		// code.
		owner := signedOutUser(t, mesh, west)
		landed := owner.read(owner.browser.SignIn(t.Context(), ask.String(), ana, mesh.Password(ana))).Request.URL
		if landed.Query().Get("code") == "" {
			t.Fatalf("the owner's browser ended at %s, want a URL with a code", landed)
		}

		thief.get("/.iapmesh/callback?" + landed.RawQuery)
		if got := thief.isSignedIn(); got != works || owner.isSignedIn() {
			t.Errorf("code sent to %s: thief signed in = %t, owner signed in = %t; want %v and false",
				redirect, got, owner.isSignedIn(), works)
		}
	}
}

func TestRevokingControlNodeEndsItsSessions(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west", "us-east", "ap-south")
	a := signedOutUser(t, mesh, mesh.In("eu-west"))
	mesh.WithFollower(func(lost *nodetest.Region) error {
		if !a.withSession(signIn(t, mesh, lost, ana).token()).isSignedIn() {
			t.Fatal("the follower's session is rejected before the revocation, want it accepted")
		}
		return mesh.TryRevokeNode(lost.Config().Name)
	})
	if a.isSignedIn() {
		t.Error("the revoked control node's session still works, want it rejected")
	}
}

// FuzzSession checks that Verify accepts only tokens that a control node has signed as sessions.
func FuzzSession(f *testing.F) {
	key := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	view := &state.View{
		Keyring: keyring.NewSnapshot(revision.Revision{}, keyring.Contents{Nodes: map[string]*keyring.Node{"n": {ID: "n",
			State: keyring.NodeActive, Roles: []keyring.Role{keyring.RoleControl}, PublicKey: key.Public().(ed25519.PublicKey)}}}),
		Config: &resource.Configuration{Settings: &resource.Settings{Console: resource.Console{Owners: []string{"dev/engineering"}}}},
	}

	good := forgeOwnerSession(f, "n", key)
	s, err := session.Verify(view, good, time.Now())
	if err != nil {
		f.Fatal(err)
	}

	attempt, err := session.Sign("n", key, session.TypeAttempt, console.Session{ID: "ATTEMPT", Groups: s.Groups, Revision: s.Revision,
		Expires: s.Expires})
	if err != nil {
		f.Fatal(err)
	}

	_, rest, _ := strings.Cut(good, ".")
	for _, seed := range []string{good, attempt, "", "..", good + "A", "eyJhbGciOiJub25lIiwia2lkIjoibiJ9." + rest} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, token string) {
		if s, err := session.Verify(view, token, time.Now()); err == nil && s.ID != "FORGED" {
			t.Errorf("Verify accepted %q as the session %+v, want an error", token, s)
		}
	})
}

// FuzzOwnPath checks that the return path after a sign-in stays on the console, given how browsers parse
// URLs.
func FuzzOwnPath(f *testing.F) {
	for _, seed := range []string{"/keys?all", "//evil.example", `/\evil.example`, "/\t/evil.example", "https://evil.example",
		"/.//evil.example", "/%2f/evil.example", "*", "/.iapmesh/callback"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		path := web.LocalPath(text)
		if path[0] != '/' || len(path) > 1 && strings.ContainsAny(path[1:2], `/\`) || strings.ContainsAny(path, "\t\r\n") {
			t.Errorf("LocalPath(%q) = %q, want a path that cannot lead to another host", text, path)
		}
	})
}
