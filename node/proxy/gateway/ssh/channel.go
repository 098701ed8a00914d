package ssh

import (
	"context"
	"errors"
	"io"
	"strings"
	"sync"
	"sync/atomic"

	"golang.org/x/crypto/ssh"
)

const (
	maxHost    = 255 // maximum length of a forwarding target's host name, in bytes
	maxPort    = 1<<16 - 1
	maxOpening = 1 << 10     // limit for a channel open request's data, which the library retains
	bufferSize = 32<<10 - 64 // with packet overhead, this fills exactly one tunnel message
)

// channelConnections is how many connections a channel counts as in the user's quota, to cover its buffers.
const channelConnections = 2

// endOfWrite is the request that a peer sends when it can no longer write out the data it receives.
const endOfWrite = "eow@openssh.com"

// channel connects one of the user's SSH channels to the corresponding channel on the server.
type channel struct {
	*connection
	number                int  // 1-based index within the connection
	isSession             bool // false for a forwarding channel
	byServer              bool // the server opened the channel
	user, server          ssh.Channel
	inputs, outputs       sync.WaitGroup
	userOpen              sync.WaitGroup // done when the user has closed the channel
	stdin, stdout, stderr *source
	unused                *source                 // stderr data sent by the user, which is discarded
	refused               atomic.Pointer[refusal] // the reason for closing the channel

	mu       sync.Mutex // held while serving a user's request, so that the reply precedes the close
	wantsPTY bool       // the user requested a terminal, so the input is keystrokes
	terminal bool       // the server allocated a terminal
	started  bool       // no further program may be started
	ran      bool       // the server started a program
}

// serveCounted serves the channel and charges it to the user's quota as additional connections. It sends on
// closed when the channel no longer needs the connection. The charge lasts until the user closes the channel,
// because the library accepts data until then.
func (ch *channel) serveCounted(asked ssh.NewChannel, closed chan<- struct{}) {
	quota, err := ch.Quota.Another()
	if err == nil {
		defer quota.Close()
		err = quota.Widen(channelConnections - 1)
	}
	if err != nil {
		_ = asked.Reject(ssh.ResourceShortage, ch.Refusal(err))
		closed <- struct{}{}
		return
	}

	ch.stdin, ch.unused = ch.fromUser.newSource(), ch.fromUser.newSource()
	ch.stdout, ch.stderr = ch.fromServer.newSource(), ch.fromServer.newSource()
	defer ch.stdin.close()
	defer ch.unused.close()
	defer ch.stdout.close()
	defer ch.stderr.close()

	ch.serve(asked)

	// The ssh client closes the channel once it has written all output, and discards the rest if the connection
	// ends first. So keep the connection open until that close, unless access has ended.
	release := sync.OnceFunc(func() { closed <- struct{}{} })
	defer context.AfterFunc(ch.ctx, release)()
	ch.userOpen.Wait()
	release()
}

// serve relays the channel until the server has closed it and the user has received all its output.
func (ch *channel) serve(asked ssh.NewChannel) {
	user, server, ok := ch.join(asked)
	if !ok {
		return
	}

	ch.user, ch.server = user.Channel, server.Channel
	fromUser, fromServer := user.requests, server.requests
	ch.stdin.from, ch.unused.from = ch.user, ch.user.Stderr()
	ch.stdout.from, ch.stderr.from = ch.server, ch.server.Stderr()
	ch.userOpen.Go(func() { _, _ = io.Copy(io.Discard, ch.unused) })
	if !ch.isSession {
		ch.start(io.Discard, io.Discard)
	}

	ch.userOpen.Go(func() {
		for r := range fromUser {
			ch.fromUser.trackBusy(func() { ch.request(r) })
		}
		ch.inputs.Wait()
		_ = ch.server.Close()
	})

	var exit *ssh.Request
	for r := range fromServer {
		pass := r.Type == "xon-xoff" || r.Type == endOfWrite
		if r.Type == "exit-status" || r.Type == "exit-signal" {
			exit = r
			pass = ch.refused.Load() == nil // otherwise a program with truncated input could report success
		}
		if pass {
			ch.fromServer.trackBusy(func() { _, _ = ch.user.SendRequest(r.Type, false, r.Payload) })
		}
		_ = r.Reply(false, nil) // any reply satisfies a keep-alive
	}

	ch.finish(exit)
}

// side is the user's or the server's end of a channel.
type side struct {
	ssh.Channel
	requests <-chan *ssh.Request
}

// join opens the channel on the other side and then accepts the request.
func (ch *channel) join(asked ssh.NewChannel) (user, server side, ok bool) {
	ch.Idle.Begin()
	defer ch.Idle.End()

	admit, other, opener, acceptor := ch.admit, ssh.Conn(ch.upstream), &user, &server
	if ch.byServer {
		admit, other, opener, acceptor = ch.admitOffered, ch.downstream, &server, &user
	}

	err := admit(asked)
	if err == nil {
		acceptor.Channel, acceptor.requests, err = other.OpenChannel(asked.ChannelType(), asked.ExtraData())
	}
	if err != nil {
		var why *ssh.OpenChannelError
		if !errors.As(err, &why) {
			why = &ssh.OpenChannelError{Reason: ssh.ConnectionFailed, Message: ch.Refusal(err)}
		}
		_ = asked.Reject(why.Reason, why.Message)
		return user, server, false
	}

	if opener.Channel, opener.requests, err = asked.Accept(); err != nil {
		_ = acceptor.Close()
		ssh.DiscardRequests(acceptor.requests)
	}
	return user, server, err == nil
}

// finish closes the user's channel after the server's channel has closed. exit may be nil.
func (ch *channel) finish(exit *ssh.Request) {
	ch.mu.Lock()
	ch.started = true
	ran, terminal := ch.ran, ch.terminal
	ch.mu.Unlock()

	ch.outputs.Wait()
	if ran && exit != nil {
		ch.recordExit(exit)
	}

	line := ""
	if err := ch.ended(); err != nil {
		line = ch.Refusal(err)
	} else if why := ch.refused.Load(); why != nil {
		line = ch.line("%s", *why)
	}
	if ch.isSession && line != "" {
		if terminal {
			line = "\r\n" + line + "\r"
		}
		_, _ = io.WriteString(ch.user.Stderr(), line+"\n")
	} else if ch.isSession {
		// Send EOF only now. The ssh client responds to EOF with a close, which the library confirms immediately,
		// and the exit status could not be sent after that.
		_ = ch.user.CloseWrite()
	}
	_ = ch.user.Close()
}

// destination is the payload of a request to open a forwarding channel (RFC 4254, section 7.2).
type destination struct {
	Host       string
	Port       uint32
	Origin     string
	OriginPort uint32
}

// admit checks whether the user may open the channel on the server, and returns nil if so.
func (ch *channel) admit(asked ssh.NewChannel) error {
	refuse := func(text string) error {
		return &ssh.OpenChannelError{Reason: ssh.Prohibited, Message: ch.line("%s", text)}
	}
	var to destination
	switch {
	case len(asked.ExtraData()) > maxOpening:
		return refuse("The request for the channel is too long.")
	case ch.isSession:
		return nil
	case asked.ChannelType() != "direct-tcpip":
		return refuse("Only sessions and the forwarding of local TCP ports are possible.")
	case !ch.Route.SSH.Forward:
		return refuse("This route does not allow forwarding.")
	case ssh.Unmarshal(asked.ExtraData(), &to) != nil || len(to.Host) > maxHost || to.Port > maxPort:
		return refuse("The target of the forwarding is no host and port.")
	}
	return ch.record("forward", "target", hostPort(to.Host, to.Port))
}

// request handles a channel request from the user. A request that ends the channel gets no reply, because the
// ssh client would exit on a refusal before showing the reason.
func (ch *channel) request(r *ssh.Request) {
	ch.mu.Lock()
	defer ch.mu.Unlock()
	var size struct { // RFC 4254, sections 6.2 and 6.7
		Columns, Rows uint32
		Rest          []byte `ssh:"rest"`
	}
	var named struct {
		Text string
		Rest []byte `ssh:"rest"`
	}

	hasText, pass := ssh.Unmarshal(r.Payload, &named) == nil, false
	switch r.Type {
	case "shell", "exec", "subsystem":
		if !ch.started && len(named.Rest) == 0 && hasText == (r.Type != "shell") {
			ch.run(r, named.Text)
			return
		}
	// Allowed only before the program starts, or its output would not be recorded as terminal output.
	case "pty-req":
		pass = !ch.started && hasText && ssh.Unmarshal(named.Rest, &size) == nil
	case "window-change":
		pass = ch.terminal && ssh.Unmarshal(r.Payload, &size) == nil
	case agentRequest:
		pass = len(r.Payload) == 0 && ch.mayOfferAgent()
	case "env", "signal", "break", endOfWrite:
		pass = true
	default:
		if strings.HasPrefix(r.Type, "keepalive") { // Dropbear sends these on an open channel
			r.Type, r.Payload, pass = keepAlive, nil, true
		}
	}

	if pass && r.Type != keepAlive {
		ch.Idle.Touch()
	}
	if pass && size.Columns > 0 && size.Rows > 0 {
		if err := ch.recorder.Resize(int(size.Columns), int(size.Rows)); err != nil {
			ch.fail(err)
		}
	}

	if ch.ended() != nil {
		return
	}
	if pass {
		asksForTerminal := r.Type == "pty-req"
		pass, _ = ch.server.SendRequest(r.Type, r.WantReply || asksForTerminal, r.Payload)
		if asksForTerminal {
			ch.wantsPTY, ch.terminal = true, ch.terminal || pass
		}
	}

	_ = r.Reply(pass, nil)
}

// stop closes the channel if err is a refusal, and the entire connection otherwise.
func (ch *channel) stop(err error) {
	if why, ok := errors.AsType[refusal](err); !ok {
		ch.fail(err)
	} else if ch.record("refused", "reason", string(why)) == nil {
		ch.refused.Store(&why)
		_ = ch.server.Close()
	}
}

// start begins copying data in both directions. The user's input is first written to sent, and the server's
// output to shown.
func (ch *channel) start(sent, shown io.Writer) {
	ch.started = true
	ch.inputs.Go(func() {
		if ch.copy(sink{ch.server, ch.fromServer}, ch.stdin, sent) {
			_ = ch.server.CloseWrite()
		}
	})

	output := func(to io.Writer, from *source) {
		if !ch.copy(sink{to, ch.fromUser}, from, shown) {
			_ = ch.server.Close() // close even if input remains, since a program blocked on output may never read it
		}
	}

	terminal := ch.terminal
	ch.outputs.Go(func() {
		var errorOutput io.Writer = ch.user.Stderr()
		if terminal && ch.Warn != nil {
			shared := &sharedWriter{to: errorOutput}
			errorOutput = shared
			defer ch.warnOn(shared)()
		}
		var stderr sync.WaitGroup
		stderr.Go(func() { output(errorOutput, ch.stderr) })
		output(ch.user, ch.stdout)
		stderr.Wait()
		if !ch.isSession && ch.ended() == nil {
			_ = ch.user.CloseWrite()
		}
	})
}

// copy records and forwards data until EOF. It reports whether all the data was forwarded.
func (ch *channel) copy(to sink, from *source, recording io.Writer) bool {
	buffer := make([]byte, bufferSize)
	for {
		n, err := from.Read(buffer) // a channel returns data or io.EOF
		if ended := ch.ended() != nil; ended || n == 0 && err != nil {
			return !ended
		}
		if !ch.forward(to, buffer[:n], recording) {
			return false
		}
	}
}

// forward records data, forwards it, and reports whether both succeeded. The connection does not count as
// idle while the data waits for the audit log or for a slow receiver.
func (ch *channel) forward(to sink, data []byte, recording io.Writer) bool {
	ch.Idle.Begin()
	defer ch.Idle.End()

	if _, err := recording.Write(data); err != nil {
		ch.stop(err)
		return false
	}
	_, err := to.Write(data)
	return err == nil
}
