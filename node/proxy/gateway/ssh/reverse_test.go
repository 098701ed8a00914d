package ssh_test

import (
	"errors"
	"io"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"golang.org/x/crypto/ssh"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const (
	agentRequest = "auth-agent-req@openssh.com"
	agentChannel = "auth-agent@openssh.com"
	portChannel  = "forwarded-tcpip"
)

// reverseConn is a proxiedConn whose user accepts every channel that the server opens, and echoes its data.
type reverseConn struct {
	*proxiedConn
	notices chan string
}

func connectedWith(t *testing.T, allowed resource.SSH) reverseConn {
	l := reverseConn{newProxiedConn(t), make(chan string, 10)}
	l.stream.Route.SSH, l.stream.Tell = &allowed, func(line string) { l.notices <- line }
	must.Do(t, l.connect("deploy"))
	for _, kind := range []string{agentChannel, portChannel, "x11", "session"} {
		offered := l.user.HandleChannelOpen(kind)
		go func() {
			for asked := range offered {
				if ch, _, err := asked.Accept(); err == nil {
					_, _ = io.Copy(ch, ch) // the server checks what has arrived
					ch.Close()
				}
			}
		}()
	}
	return l
}

// reachesUser reports whether the server can open a channel, and data passes both ways.
func (l reverseConn) reachesUser(kind string, data []byte) bool {
	ch, _, err := l.server.OpenChannel(kind, data)
	if err != nil {
		return false
	}
	defer ch.Close()
	_, _ = io.WriteString(ch, "hello")
	must.Do(l.t, ch.CloseWrite())
	if got := readAll(ch); got != "hello" {
		l.t.Errorf("%s channel: the server read %q, want \"hello\" echoed", kind, got)
	}
	return true
}

// globalRequest sends a global request from the user. If the request reaches the server, the server answers
// with reply.
func (l reverseConn) globalRequest(name string, payload []byte, reply bool) (ok, reached bool) {
	var asking sync.WaitGroup
	asking.Go(func() { ok, _, _ = l.user.SendRequest(name, true, payload) })
	if synctest.Wait(); len(l.requests) > 0 {
		r := <-l.requests
		reached = r.Type == name && string(r.Payload) == string(payload)
		_ = r.Reply(reply, nil)
	}
	asking.Wait()
	return ok, reached
}

// wantNotice checks the notice that the user has received since the last call, and that it is recorded. An
// empty want means no notice.
func (l reverseConn) wantNotice(want string) {
	l.t.Helper()
	synctest.Wait()
	var lines []string
	for len(l.notices) > 0 {
		lines = append(lines, <-l.notices)
	}
	recorded := strings.Join(l.recorded("refused", "reason"), "\n")
	if want == "" && len(lines) > 0 ||
		want != "" && (len(lines) != 1 || !strings.Contains(lines[0], want) || !strings.Contains(recorded, want)) {
		l.t.Errorf("want the notice %q once; the user received %q and the audit log has %q", want, lines, recorded)
	}
}

func address(host string, port uint32) []byte {
	return ssh.Marshal(struct {
		Host string
		Port uint32
	}{host, port})
}

func from(origin string) []byte { return slices.Concat(address("localhost", 8080), address(origin, 1)) }

func TestReverseForwardingNeedsRouteSettingAndUserRequest(t *testing.T) {
	t.Parallel()
	for bits := range 1 << 5 {
		allowed := resource.SSH{Forward: bits&1 != 0, ForwardAgent: bits&2 != 0, ForwardRemote: bits&4 != 0}
		asksAgent, asksPort := bits&8 != 0, bits&16 != 0
		synctest.Test(t, func(t *testing.T) {
			l := connectedWith(t, allowed)
			user, server := l.open("session", nil)
			for i := 0; asksAgent && i < 2; i++ {
				_, _ = user.SendRequest(agentRequest, false, nil)
			}
			if asksAgent && !allowed.ForwardAgent {
				l.wantNotice("does not allow agent forwarding")
			}

			agent, port := asksAgent && allowed.ForwardAgent, asksPort && allowed.ForwardRemote
			if asksPort {
				if ok, reached := l.globalRequest("tcpip-forward", address("localhost", 8080), true); ok != port || reached != port {
					t.Errorf("route %+v: -R granted = %t, reached the server = %t; want %v for both", allowed, ok, reached, port)
				}
			}
			if asksPort && !port {
				l.wantNotice("does not allow remote forwarding")
			}
			l.wantNotice("")

			got := [...]bool{len(server.requests) > 0, l.reachesUser(agentChannel, nil),
				l.reachesUser(portChannel, from("127.0.0.1")), l.reachesUser("x11", nil), l.reachesUser("session", nil)}
			if want := [...]bool{agent, agent, port, false, false}; got != want {
				t.Errorf("route %+v, -A %t, -R %t: forwarded [agent request, agent, port, X11, session] = %v, want %v",
					allowed, asksAgent, asksPort, got, want)
			}

			incoming := l.recorded("incoming", "to")
			if slices.Contains(incoming, "agent") != agent || slices.Contains(incoming, "localhost:8080") != port ||
				(l.recorded("agent", "") != nil) != agent || (l.recorded("listen", "address") != nil) != port {
				t.Errorf("route %+v, -A %t, -R %t: events = %v, want agent and port events only for what was forwarded",
					allowed, asksAgent, asksPort, l.events)
			}

			_, permitsAgent := l.cert.Extensions["permit-agent-forwarding"]
			_, permitsPorts := l.cert.Extensions["permit-port-forwarding"]
			if permitsAgent != allowed.ForwardAgent || permitsPorts != (allowed.Forward || allowed.ForwardRemote) {
				t.Errorf("route %+v: certificate extensions = %v, want them to match the route's forwarding settings",
					allowed, l.cert.Extensions)
			}
			if !allowed.Forward {
				l.refusesChannel("direct-tcpip", target("db", 5432), "does not allow forwarding")
			}
		})
	}
}

func TestRemoteForwardingStaysOnLoopback(t *testing.T) {
	t.Parallel()
	for host, want := range map[string]bool{"localhost": true, "127.0.0.1": true, "127.0.0.2": true, "::1": true,
		"": false, "*": false, "0.0.0.0": false, "::": false, "10.0.0.4": false, "localhost.example.com": false,
		"::1%eth0": false} {
		synctest.Test(t, func(t *testing.T) {
			l := connectedWith(t, resource.SSH{ForwardRemote: true})
			for _, name := range []string{"tcpip-forward", "cancel-tcpip-forward"} {
				if ok, reached := l.globalRequest(name, address(host, 8080), true); ok != want || reached != want {
					t.Errorf("%s on %q: granted = %t, reached the server = %t; want %v for both", name, host, ok, reached, want)
				}
			}
			if !want {
				l.wantNotice("only on the server's loopback address")
			}
		})
	}

	synctest.Test(t, func(t *testing.T) {
		l := connectedWith(t, resource.SSH{ForwardRemote: true})
		if _, reached := l.globalRequest("streamlocal-forward@openssh.com", sshString("/run/a.sock"), true); reached {
			t.Error("the request to forward a Unix socket reached the server, want it refused")
		}
		l.wantNotice("not for Unix sockets")

		l.globalRequest("tcpip-forward", address("localhost", 22), false)
		l.wantNotice("may be in use")

		if l.reachesUser(portChannel, from("10.0.0.9")) || l.reachesUser(portChannel, sshString("short")) {
			t.Error("a forwarded connection from a remote or malformed origin reached the user, want it refused")
		}
		l.wantNotice("came from another computer")
	})
}

func TestReverseForwardingIsBlockedIfRecordingFails(t *testing.T) {
	t.Parallel()
	allowed := resource.SSH{ForwardAgent: true, ForwardRemote: true}
	for name, passes := range map[string]func(l reverseConn, breakDisk func()) bool{
		"-A": func(l reverseConn, breakDisk func()) bool {
			user, server := l.open("session", nil)
			breakDisk()
			_, _ = user.SendRequest(agentRequest, false, nil)
			return <-server.requests != nil
		},
		"-R": func(l reverseConn, breakDisk func()) bool {
			breakDisk()
			_, reached := l.globalRequest("tcpip-forward", address("localhost", 8080), true)
			return reached
		},
		"a connection": func(l reverseConn, breakDisk func()) bool {
			l.globalRequest("tcpip-forward", address("localhost", 8080), true)
			breakDisk()
			return l.reachesUser(portChannel, from("::1"))
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			l := connectedWith(t, allowed)
			if passes(l, func() { l.setDisk(func() error { return errors.New("the disk is full") }) }) {
				t.Errorf("%s was forwarded although recording failed", name)
			}
		})
	}
}
