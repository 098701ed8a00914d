package ssh

import (
	"errors"
	"io"
	"net"
	"strconv"
	"strings"
	"sync"
	"unicode/utf8"

	"golang.org/x/crypto/ssh"
)

const (
	maxCommand = 128 << 10   // Linux runs no longer one
	maxHost    = 255         // bytes in the name of a host to forward to
	maxPart    = 8 << 10     // bytes of text in one event
	bufferSize = 32<<10 - 64 // with the rest of its packet, it fills a message of the tunnel
)

// endOfWrite is a request whose sender can write no more of what it receives.
const endOfWrite = "eow@openssh.com"

// channel joins a channel of the user to one of the server.
type channel struct {
	*connection
	number          int  // within the connection, from 1
	isSession       bool // otherwise it is a forwarding
	user, server    ssh.Channel
	inputs, outputs sync.WaitGroup

	mu       sync.Mutex // held while a request of the user is served: its reply must come before the close
	terminal bool
	started  bool   // no program starts any more
	refusal  string // the line that says why the channel is closed
}

// serve returns when the server has closed its channel, and the user has got all that it has sent.
func (ch *channel) serve(asked ssh.NewChannel) {
	var fromUser, fromServer <-chan *ssh.Request
	err := ch.admit(asked)
	if err == nil {
		ch.server, fromServer, err = ch.upstream.OpenChannel(asked.ChannelType(), asked.ExtraData())
	}
	if err != nil {
		var refusal *ssh.OpenChannelError
		if !errors.As(err, &refusal) {
			refusal = &ssh.OpenChannelError{Reason: ssh.ConnectionFailed, Message: ch.Refusal(err)}
		}
		_ = asked.Reject(refusal.Reason, refusal.Message)
		return
	}
	if ch.user, fromUser, err = asked.Accept(); err != nil {
		_ = ch.server.Close()
		ssh.DiscardRequests(fromServer)
		return
	}
	if !ch.isSession {
		ch.start(io.Discard)
	}
	ch.running.Go(func() {
		for r := range fromUser {
			ch.request(r)
		}
		ch.inputs.Wait()
		_ = ch.server.Close()
	})
	for r := range fromServer {
		switch r.Type {
		case "exit-status", "exit-signal", "xon-xoff", endOfWrite:
			_, _ = ch.user.SendRequest(r.Type, false, r.Payload)
		}
		_ = r.Reply(false, nil) // a keep-alive takes any reply
	}

	ch.mu.Lock()
	ch.started = true
	line, terminal := ch.refusal, ch.terminal
	ch.mu.Unlock()
	ch.outputs.Wait()
	if err := ch.ended(); err != nil {
		line = ch.Refusal(err)
	}
	if ch.isSession && line != "" {
		if terminal {
			line = "\r\n" + line + "\r"
		}
		_, _ = io.WriteString(ch.user.Stderr(), line+"\n")
	} else if ch.isSession {
		// Not earlier: ssh would answer with a close, which the library confirms at once. The exit status
		// could not be sent after that.
		_ = ch.user.CloseWrite()
	}
	_ = ch.user.Close()
}

// admit returns nil if the server may be asked for the channel.
func (ch *channel) admit(asked ssh.NewChannel) error {
	refuse := func(text string) error {
		return &ssh.OpenChannelError{Reason: ssh.Prohibited, Message: ch.line("%s", text)}
	}
	var to struct { // RFC 4254, section 7.2
		Host       string
		Port       uint32
		Origin     string
		OriginPort uint32
	}
	switch {
	case ch.isSession:
		return nil
	case asked.ChannelType() != "direct-tcpip":
		return refuse("Only sessions and the forwarding of local TCP ports are possible.")
	case !ch.Route.SSH.Forward:
		return refuse("This route does not allow forwarding.")
	case ssh.Unmarshal(asked.ExtraData(), &to) != nil || len(to.Host) > maxHost || to.Port > 1<<16-1:
		return refuse("The target of the forwarding is no host and port.")
	}
	return ch.record("forward", "target", net.JoinHostPort(to.Host, strconv.Itoa(int(to.Port))))
}

// request serves a request of the user. One that ends the channel gets no reply: ssh would exit after a
// refusal, before it has shown why.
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
	case "pty-req": // not later: the output would not be recorded as that of a terminal
		if pass = !ch.started && hasText && ssh.Unmarshal(named.Rest, &size) == nil; pass {
			ch.terminal = true
		}
	case "window-change":
		pass = ch.terminal && ssh.Unmarshal(r.Payload, &size) == nil
	case "env", "signal", "break", endOfWrite:
		pass = true
	default:
		if strings.HasPrefix(r.Type, "keepalive") { // as from Dropbear, while it has a channel
			r.Type, r.Payload, pass = keepAlive, nil, true
		}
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
		pass, _ = ch.server.SendRequest(r.Type, r.WantReply, r.Payload)
	}
	_ = r.Reply(pass, nil)
}

// run records a request that starts a program, and then passes it on.
func (ch *channel) run(r *ssh.Request, text string) {
	if len(text) > maxCommand {
		ch.refusal = ch.line("The command is longer than %d KiB. Send the script to its standard input.",
			maxCommand>>10)
		_ = ch.server.Close()
		return
	}
	event := r.Type
	if event == "exec" {
		event = "command"
	}
	if ch.record(event, event, text) != nil {
		return
	}
	ok, _ := ch.server.SendRequest(r.Type, true, r.Payload)
	switch _ = r.Reply(ok, nil); {
	case !ok:
	case event == "subsystem" && text == "sftp" && !ch.terminal: // nobody could read it
		ch.start(io.Discard)
	default:
		ch.start(ch.recorder.Output(ch.terminal))
	}
}

// record writes an event with a text of any length, in which no byte is lost. An error ends the connection.
func (ch *channel) record(event, key, text string) error {
	detail := map[string]string{"channel": strconv.Itoa(ch.number)}
	if !utf8.ValidString(text) {
		text, detail["quoted"] = strconv.Quote(text), "true"
	}
	var parts []string
	for len(text) > maxPart {
		end := maxPart
		for !utf8.RuneStart(text[end]) {
			end--
		}
		parts, text = append(parts, text[:end]), text[end:]
	}
	parts = append(parts, text)
	for i, part := range parts {
		if len(parts) > 1 {
			detail["part"] = strconv.Itoa(i+1) + "/" + strconv.Itoa(len(parts))
		}
		if part != "" {
			detail[key] = part
		}
		if err := ch.recorder.Event(event, detail); err != nil {
			ch.fail(err)
			return err
		}
	}
	return nil
}

// start has data copied in both directions. What the server sends goes to recording first.
func (ch *channel) start(recording io.Writer) {
	ch.started = true
	ch.inputs.Go(func() {
		if ch.copy(ch.server, ch.user, io.Discard) {
			_ = ch.server.CloseWrite()
		}
	})
	output := func(to io.Writer, from io.Reader) {
		if !ch.copy(to, from, recording) {
			_ = ch.server.Close() // also if input is left: the program may not read it while nobody takes its output
		}
	}
	ch.outputs.Go(func() {
		var stderr sync.WaitGroup
		stderr.Go(func() { output(ch.user.Stderr(), ch.server.Stderr()) })
		output(ch.user, ch.server)
		if stderr.Wait(); !ch.isSession && ch.ended() == nil {
			_ = ch.user.CloseWrite()
		}
	})
}

// copy reports whether it has passed on all that there was.
func (ch *channel) copy(to io.Writer, from io.Reader, recording io.Writer) bool {
	buffer := make([]byte, bufferSize)
	for {
		n, err := from.Read(buffer) // a channel returns data or io.EOF
		if ended := ch.ended() != nil; ended || n == 0 && err != nil {
			return !ended
		}
		if _, err := recording.Write(buffer[:n]); err != nil {
			ch.fail(err)
			return false
		}
		if _, err := to.Write(buffer[:n]); err != nil {
			return false
		}
	}
}
