package proxy_test

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"strings"
	"testing"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/gateway"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
	"github.com/iapmesh/iapmesh/policy"
)

const (
	hostKey = `"ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl"`
	// The placeholder TCP is replaced with the application's port.
	gatewayYAML = `---
kind: Route
name: db
hosts: [db.example.com]
identity_providers: [okta]
allow: [{groups: [okta/finance], accounts: [reader, gone]}]
upstreams: [{url: "postgres://127.0.0.1:TCP", region: us-east}]
postgres: {accounts: {reader: db-reader, owner: db-owner}}
`
)

func withoutGateway(routes string) string {
	before, _, _ := strings.Cut(strings.Replace(routes, ", accounts: [reader, gone]", "", 1), "upstreams:")
	return before
}

// newGatewayMesh returns a mesh with an echo server behind the gateway serve. If far names a node in
// another region, that node runs the gateway.
func newGatewayMesh(t *testing.T, serve gateway.Func, far ...string) tcpMesh {
	t.Helper()
	two := newFarMesh(t, options{}, far...)
	for _, p := range append(two.far, two.near) {
		p.SetGateway("postgres", serve)
		p.SetGateway("ssh", serve)
	}
	mesh := tcpMesh{two.testMesh, listenTCP(t, func(c net.Conn) { _, _ = io.Copy(c, c) })}
	mesh.apply(mesh.yaml(gatewayYAML))
	return mesh
}

// lineGateway is a minimal gateway. It reads ACCOUNT or ACCOUNT/DATABASE from the first line, authorizes it,
// and then copies data in both directions. At the end, it tells the client why the connection closed.
func lineGateway(s *gateway.Stream) error {
	in := bufio.NewReader(s.Client)
	line, _ := in.ReadString('\n')
	account, database, _ := strings.Cut(strings.TrimSpace(line), "/")
	err := s.Permit.Authorize(policy.Operation{Account: account, Database: database})
	if err == nil {
		_, _ = io.WriteString(s.Client, "welcome\n")
		go func() { _, _ = io.Copy(s.Server, in) }()
		_, err = io.Copy(s.Client, s.Server)
	}
	_, _ = io.WriteString(s.Client, s.Refusal(err))
	return err
}

// logIn opens a tunnel to the route db and sends the account as the first line.
func (mesh tcpMesh) logIn(cookie *http.Cookie, account string) *websocket.Conn {
	mesh.t.Helper()
	ws, _, err := mesh.dial("db.example.com", mesh.port, cookie, tunnel.HeaderGateways, "ssh, postgres")
	if err != nil {
		mesh.t.Fatal(err)
	}
	mesh.t.Cleanup(func() { _ = ws.CloseNow() })
	ws.SetReadLimit(-1)

	if err := ws.Write(mesh.t.Context(), websocket.MessageBinary, []byte(account+"\n")); err != nil {
		mesh.t.Fatal(err)
	}
	return ws
}

// readTunnel reads from the tunnel until the data ends with until. If until is empty or never arrives, it
// returns all data and how the tunnel ended: "end" or a reason.
func readTunnel(t *testing.T, ws *websocket.Conn, until string) (data, end string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	var all strings.Builder
	for until == "" || !strings.HasSuffix(all.String(), until) {
		kind, message, err := ws.Read(ctx)
		if closed, ok := errors.AsType[websocket.CloseError](err); ok {
			return all.String(), closed.Reason
		} else if err != nil {
			t.Fatal(err)
		}
		if kind == websocket.MessageText {
			return all.String(), string(message)
		}
		all.Write(message)
	}
	return all.String(), ""
}

func TestGatewayAuthorizesAgainWithRequestedAccount(t *testing.T) {
	t.Parallel()
	mesh := newGatewayMesh(t, lineGateway)
	for i, tc := range []struct{ account, reason string }{
		{"reader", ""},
		{"owner", "db#0 would allow it with account"},
		{"gone", "not in postgres.accounts"},
		{"", "no account"},
		{strings.Repeat("ü\xff", 1000), "default deny"},
	} {
		ws := mesh.logIn(mesh.ana(), tc.account)
		got, end := readTunnel(t, ws, "welcome\n")

		records := mesh.awaitRecords(audit.KindDecision, 0) // 0 returns the current records without waiting
		if len(records) != 2*(i+1) {
			t.Fatalf("account %.20q: %d decision records so far, want two per connection", tc.account, len(records))
		}

		first, second := records[2*i], records[2*i+1]
		account := second.Detail["account"]
		if first.Decision != audit.Allow || first.Detail["account"] != "" || second.RequestID != first.RequestID ||
			second.Actor.Email != "ana@example.com" || second.Host != first.Host || len(account) > 200 ||
			len(tc.account) < 100 && account != tc.account || !strings.Contains(second.Reason, tc.reason) ||
			(second.Decision == audit.Allow) != (tc.reason == "") {
			t.Errorf("account %.20q: decision records =\n%+v\n%+v\nwant an allow without an account, then a decision for the account with the reason %q (an allow if that is empty)",
				tc.account, first, second, tc.reason)
		}

		if tc.reason != "" && (end != "end" || !strings.HasPrefix(got, "iapmesh: You may not use this account.") ||
			!strings.HasSuffix(got, "(request "+first.RequestID+")")) {
			t.Errorf("account %.20q: the client read %q and then %q, want the refusal with the request ID and then \"end\"",
				tc.account, got, end)
		}
	}
}

func TestGatewayOpensOnlyListedDatabases(t *testing.T) {
	t.Parallel()
	mesh := newGatewayMesh(t, lineGateway)
	list := func(names string) {
		mesh.apply(mesh.yaml(strings.Replace(gatewayYAML, "postgres: {", "postgres: {databases: ["+names+"], ", 1)))
	}
	opens := func(database string) *websocket.Conn {
		ws := mesh.logIn(mesh.ana(), "reader/"+database)
		if got, _ := readTunnel(t, ws, "\n"); got != "welcome\n" {
			t.Fatalf("login to %s: the client read %q, want it accepted", database, got)
		}
		return ws
	}
	wantClosed := func(ws *websocket.Conn) {
		t.Helper()
		if got, end := readTunnel(t, ws, ""); !strings.Contains(got, "no longer have access") || end != "denied" {
			t.Errorf("the client read %q and then the reason %q, want the connection closed as denied", got, end)
		}
	}

	orders, sales, hr := opens("orders"), opens("sales"), opens("hr")
	list("orders, sales")
	wantClosed(hr)
	list("orders")
	wantClosed(sales)
	if err := orders.Write(t.Context(), websocket.MessageBinary, []byte("still open\n")); err != nil {
		t.Fatal(err)
	}
	if got, _ := readTunnel(t, orders, "\n"); got != "still open\n" {
		t.Errorf("the connection to the listed database read %q, want the echo", got)
	}

	const want = "This route does not open that database. Specify one of its databases: orders."
	if got, _ := readTunnel(t, mesh.logIn(mesh.ana(), "reader/hr"), ""); !strings.Contains(got, want) {
		t.Errorf("login to hr: the client read %q, want %q", got, want)
	}
	records := mesh.awaitRecords(audit.KindDecision, 0)
	if r := records[len(records)-1]; r.Decision != audit.Deny || r.Detail["database"] != "hr" ||
		!strings.Contains(r.Reason, "postgres.databases") {
		t.Errorf("last decision = %+v, want a denial for the database hr", r)
	}

	if got, _ := readTunnel(t, mesh.logIn(mesh.ana(), "owner/hr"), ""); got == "" || strings.Contains(got, "orders") {
		t.Errorf("login with a denied account: the client read %q, want a refusal without names of databases", got)
	}
}

func TestGatewayTellsClientWhyAccessEnded(t *testing.T) {
	t.Parallel()
	change := func(old, to string) func(tcpMesh, string) {
		return func(mesh tcpMesh, _ string) { mesh.apply(mesh.yaml(strings.Replace(gatewayYAML, old, to, 1))) }
	}
	ssh := withoutGateway(gatewayYAML) + `upstreams: [{url: "ssh://127.0.0.1:TCP", host_key: ` + hostKey + "}]\n"
	tcp := withoutGateway(gatewayYAML) + `upstreams: [{url: "tcp://127.0.0.1:TCP"}]` + "\n"
	with := func(fields, audit string) string {
		return ssh + "ssh: {accounts: [reader], " + fields + "}\naudit: {" + audit + "}\n"
	}
	to := func(fields, audit string) func(tcpMesh, string) { return change(gatewayYAML, with(fields, audit)) }
	const reconnect, input = "has changed. Connect again", "content: true, input: true"

	for name, tc := range map[string]struct {
		before       string
		end          func(mesh tcpMesh, sid string)
		says, reason string
	}{
		"revoked":         {gatewayYAML, func(m tcpMesh, sid string) { m.revoke(sid) }, "session has ended", "session_ended"},
		"another account": {gatewayYAML, change("[reader, gone]", "[owner]"), "no longer have access", "denied"},
		"not listed":      {gatewayYAML, change("reader: db-reader, ", ""), "no longer have access", "denied"},
		"to tcp":          {gatewayYAML, change(gatewayYAML, tcp), "has changed", "not_found"},
		"from tcp":        {tcp, change("", ""), "", "not_found"},
		"no forwarding":   {with("forward: true", ""), to("", ""), reconnect, "denied"},
		"no agent":        {with("forward_agent: true", ""), to("", ""), reconnect, "denied"},
		"no -R":           {with("forward_remote: true", ""), to("", ""), reconnect, "denied"},
		"no SFTP":         {with("", ""), to("refuse_sftp: true", ""), reconnect, "denied"},
		"no scripts":      {with("", ""), to("shell_needs_terminal: true", ""), reconnect, "denied"},
		"content":         {with("", ""), to("", "content: true"), reconnect, "denied"},
		"input":           {with("", "content: true"), to("", input), reconnect, "denied"},
		"no input":        {with("", input), to("", "content: true"), reconnect, "denied"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			again := make(chan error, 1)
			mesh := newGatewayMesh(t, func(s *gateway.Stream) error {
				err := lineGateway(s) // returns only if the server's connection is closed
				c, failed := s.Dial(t.Context())
				if again <- failed; failed == nil {
					c.Close()
				}
				return err
			})

			mesh.apply(mesh.yaml(tc.before))
			cookie, sid := mesh.signInAs("okta/finance")
			ws := mesh.logIn(cookie, "reader")
			readTunnel(t, ws, "\n")

			tc.end(mesh, sid)
			if got, end := readTunnel(t, ws, ""); !strings.Contains(got, tc.says) || end != tc.reason {
				t.Errorf("the client read %q and then the reason %q, want a text with %q and the reason %q",
					got, end, tc.says, tc.reason)
			}
			if tc.before != tcp {
				if err := <-again; err != nil {
					t.Errorf("the gateway's Dial after access ended: got error %v, want success", err)
				}
			}
		})
	}
}

func TestGatewayRunsOnlyInUpstreamRegion(t *testing.T) {
	t.Parallel()
	long := strings.Repeat("all of it ", 50_000)
	mesh := newGatewayMesh(t, func(s *gateway.Stream) error {
		_, _ = s.Client.Read(make([]byte, 1)) // leave the rest of the input unread
		password, err := s.Secret("db-reader")
		_, missing := s.Secret("db-owner")
		fmt.Fprint(s.Client, s.User, " ", s.Upstream.Region, " ", s.TLS.ServerName, " ", password, err, "\n",
			s.Refusal(missing), long)
		s.Client.Close()
		return &gateway.Notice{Text: "for the user", Err: errors.New("for the record")}
	}, "us")
	mesh.storeSecrets("db-reader", map[string]string{"assert/us-east/_": "of us\n", "assert/eu-west/_": "of eu"})
	mesh.commit(func(c *keyring.Contents) { // a secret that is shared with all regions must count as missing
		s := &keyring.Secret{RecipientGroup: keyring.GroupProxies, Name: keyring.UserSecret("db-owner")}
		c.Secrets = maps.Clone(c.Secrets)
		c.Secrets[s.RecipientGroup+"/"+s.Name] = s
	})

	ws := mesh.logIn(mesh.ana(), long)
	got, end := readTunnel(t, ws, "")
	if !strings.HasPrefix(got, "ana@example.com us-east 127.0.0.1 of us<nil>\niapmesh: The credentials") ||
		!strings.HasSuffix(got, long) || end != "for the user" {
		t.Errorf("the client read %d bytes, %.200q, and then %q; want the us-east gateway's complete output and then \"for the user\"",
			len(got), got, end)
	}

	_ = ws.CloseNow()
	for _, o := range mesh.awaitRecords(audit.KindOutcome, 2) {
		if (o.Reason == "for the record") != (o.Region == "us-east") {
			t.Errorf("outcome record = %+v, want the reason \"for the record\" only in us-east", o)
		}
	}
}

// While the gateway only writes, the tunnel cannot detect the client's disconnect by reading, because the
// gateway consumes no input.
func TestWriteOnlyGatewayConnectionEndsWhenClientDisconnects(t *testing.T) {
	t.Parallel()
	ended := make(chan error, 1)
	mesh := newGatewayMesh(t, func(s *gateway.Stream) (err error) {
		for err == nil {
			_, err = s.Client.Write(make([]byte, 1000))
		}
		_, err = s.Server.Read(make([]byte, 1))
		ended <- s.Permit.Err()
		return err
	})

	_ = mesh.logIn(mesh.ana(), "never read").CloseNow()
	if mesh.awaitRecords(audit.KindOutcome, 1); <-ended != nil {
		t.Error("Permit.Err is set after the client disconnected, want nil because access was not withdrawn")
	}
}

func TestGatewayRouteNeverFallsBackToPlainTunnel(t *testing.T) {
	t.Parallel()
	mesh := newGatewayMesh(t, nil)
	for gateways, want := range map[string]string{"": "old_client", "ssh": "old_client", "postgres": "no_gateway"} {
		_, res, err := mesh.dial("db.example.com", mesh.port, mesh.ana(), tunnel.HeaderGateways, gateways)
		if err == nil || res == nil || res.Header.Get("X-Iapmesh-Response") != want {
			t.Errorf("client with gateways %q: got error %v and response %+v, want a refusal with the code %s",
				gateways, err, res, want)
		}
	}
}

// The server only echoes, so an HTTP check would fail. Doctor must do no more than connect.
func TestDoctorChecksGatewayUpstreamWithTCPConnectOnly(t *testing.T) {
	t.Parallel()
	mesh := newGatewayMesh(t, nil)
	targets := mesh.proxy.Targets()
	if len(targets) != 1 {
		t.Fatalf("doctor has %d targets, want 1", len(targets))
	}

	if status, err := targets[0].Try(t.Context()); status != 0 || err != nil {
		t.Errorf("Try = %d, %v, want 0 and no error", status, err)
	}
}

func TestRefusedTunnelGivesNoHTTPAdvice(t *testing.T) {
	t.Parallel()
	mesh := newGatewayMesh(t, lineGateway)
	cookie, sid := mesh.signInAs("okta/finance")
	mesh.revoke(sid)

	for want, headers := range map[string][]string{
		"Sign in again":          {"Cookie", cookie.String()},
		"The token is not valid": {"Authorization", "Bearer " + cookie.Value},
	} {
		_, resp, err := mesh.dial("db.example.com", mesh.port, nil, append(headers, tunnel.HeaderGateways, "postgres")...)
		if err == nil || resp == nil {
			t.Fatalf("dial with a revoked session: got error %v, want a refusal", err)
		}
		if body, _ := io.ReadAll(resp.Body); !strings.Contains(string(body), want) || strings.Contains(string(body), "Bearer") {
			t.Errorf("refusal = %s, want %q and no advice on HTTP headers", body, want)
		}
	}
}
