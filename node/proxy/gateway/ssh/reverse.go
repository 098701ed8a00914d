package ssh

import (
	"net"
	"net/netip"
	"strconv"

	"golang.org/x/crypto/ssh"
)

// This file handles forwarding from the server to the user's computer: agent forwarding (ssh -A) and remote
// port forwarding (ssh -R). The server can open such a channel only if the route allows it and the user
// requested it.

const (
	agentRequest = "auth-agent-req@openssh.com"
	agentChannel = "auth-agent@openssh.com"

	// RFC 4254, sections 7.1 and 7.2.
	listenRequest = "tcpip-forward"
	cancelRequest = "cancel-tcpip-forward"
	portChannel   = "forwarded-tcpip"

	socketRequest = "streamlocal-forward@openssh.com"
)

const (
	errNoAgent     = refusal("This route does not allow agent forwarding (-A).")
	errNoRemote    = refusal("This route does not allow remote forwarding (-R).")
	errNoSocket    = refusal("Remote forwarding (-R) is possible for TCP ports, and not for Unix sockets.")
	errNotLoopback = refusal("Remote forwarding (-R) is possible only on the server's loopback address, as in " +
		"-R 8080:localhost:80.")
	errServerListens = refusal("The server does not open the port for -R. It may be in use, or sshd may not " +
		"allow it.")
	errRemoteOrigin = refusal(
		"A connection to the port of -R was refused, because it came from another computer.")
)

// decline records why a request was refused and tells the user, since SSH replies cannot carry a reason. The
// connection stays open, so each reason is reported only once.
func (c *connection) decline(why refusal) {
	if _, reported := c.declined.LoadOrStore(why, nil); reported {
		return
	}
	if err := c.recorder.Event("refused", map[string]string{"reason": string(why)}); err != nil {
		c.fail(err)
	} else {
		c.Tell(c.line("%s", why))
	}
}

// mayOfferAgent reports whether the user's agent forwarding request may be sent to the server.
func (ch *channel) mayOfferAgent() bool {
	if !ch.Route.SSH.ForwardAgent {
		ch.decline(errNoAgent)
		return false
	}
	if !ch.isSession || ch.started || ch.record("agent", "", "") != nil {
		return false
	}
	ch.offersAgent.Store(true)
	return true
}

// listen handles a request to start or stop listening on a server port. It returns the server's reply.
func (c *connection) listen(r *ssh.Request) (ok bool, reply []byte) {
	var at struct {
		Host string
		Port uint32
	}
	switch {
	case !c.Route.SSH.ForwardRemote:
		c.decline(errNoRemote)
		return false, nil
	case r.Type == socketRequest:
		c.decline(errNoSocket)
		return false, nil
	case ssh.Unmarshal(r.Payload, &at) != nil || at.Port > maxPort,
		at.Host != "localhost" && !isLoopback(at.Host):
		c.decline(errNotLoopback)
		return false, nil
	}

	if r.Type == listenRequest {
		if err := c.recorder.Event("listen", map[string]string{"address": hostPort(at.Host, at.Port)}); err != nil {
			c.fail(err)
		}
		c.listens.Store(true)
	}

	if c.ended() != nil {
		return false, nil
	}
	ok, reply, err := c.upstream.SendRequest(r.Type, true, r.Payload)
	if !ok && err == nil && r.Type == listenRequest {
		c.decline(errServerListens)
	}
	return ok, reply
}

// admitOffered checks whether a channel opened by the server may be forwarded to the user's client, and
// returns nil if so.
func (ch *channel) admitOffered(asked ssh.NewChannel) error {
	var to destination
	switch kind := asked.ChannelType(); {
	case len(asked.ExtraData()) > maxOpening:
	case kind == agentChannel && ch.offersAgent.Load():
		return ch.record("incoming", "to", "agent")
	case kind != portChannel || !ch.listens.Load():
	case ssh.Unmarshal(asked.ExtraData(), &to) != nil || len(to.Host) > maxHost || to.Port > maxPort:
	// With GatewayPorts yes, sshd listens on all addresses regardless of the request.
	case !isLoopback(to.Origin):
		ch.decline(errRemoteOrigin)
	default:
		return ch.record("incoming", "to", hostPort(to.Host, to.Port))
	}
	return &ssh.OpenChannelError{Reason: ssh.Prohibited, Message: noSuchChannel}
}

func isLoopback(host string) bool {
	address, err := netip.ParseAddr(host)
	return err == nil && address.IsLoopback() && address.Zone() == ""
}

func hostPort(host string, port uint32) string {
	return net.JoinHostPort(host, strconv.Itoa(int(port)))
}
