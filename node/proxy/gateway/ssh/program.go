package ssh

import (
	"fmt"
	"io"
	"strconv"
	"unicode/utf8"

	"golang.org/x/crypto/ssh"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/proxy/recording"
)

const (
	maxCommand = 128 << 10 // Linux cannot run a longer command
	maxPart    = 8 << 10   // maximum bytes of text in one event
	maxSignal  = 32        // maximum recorded length of a signal name
)

// refusal is a message for the user. Returned as an error, it closes one channel but not the connection.
type refusal string

func (r refusal) Error() string { return string(r) }

const (
	errNoSFTP     = refusal("This route does not allow SFTP, which scp also uses.")
	errNoTerminal = refusal("This route does not allow a shell without a terminal. Name a command instead.")
)

// run records a request that starts a program, and then forwards it to the server.
func (ch *channel) run(r *ssh.Request, text string) {
	ch.Idle.Begin()
	defer ch.Idle.End()

	event, isSFTP := r.Type, r.Type == "subsystem" && text == "sftp"
	if event == "exec" {
		event = "command"
	}
	var err error
	switch {
	case len(text) > maxCommand:
		err = refusal(fmt.Sprintf("The command is longer than %d KiB. Send the script to its standard input.",
			maxCommand>>10))
	case isSFTP && ch.Route.SSH.RefuseSFTP:
		err = errNoSFTP
	case event == "shell" && !ch.terminal && ch.Route.SSH.ShellNeedsTerminal:
		err = errNoTerminal
	default:
		err = ch.record(event, event, text)
	}

	if err != nil {
		ch.stop(err)
		return
	}

	ok, _ := ch.server.SendRequest(r.Type, true, r.Payload)
	_ = r.Reply(ok, nil)
	if !ok {
		return
	}

	ch.ran = true
	output := ch.recorder.Output(ch.terminal)
	if isSFTP && !ch.terminal { // SFTP output is binary and unreadable in a recording
		output = io.Discard
	}
	ch.start(ch.input(isSFTP), output)
}

// input returns the writer that records a program's standard input.
func (ch *channel) input(isSFTP bool) io.Writer {
	requests := &sftpRequests{record: ch.recordFiles}
	switch {
	case isSFTP:
		return requests
	case ch.terminal: // keystrokes are never recorded
		return io.Discard
	}
	detector := &sftpDetector{requests: requests, found: func() error {
		if ch.Route.SSH.RefuseSFTP {
			return errNoSFTP
		}
		return nil
	}}
	if !ch.Route.Audit.Input || ch.wantsPTY {
		return detector
	}
	return io.MultiWriter(detector, ch.recorder.Input(ch.detail()))
}

func (ch *channel) detail() map[string]string {
	return map[string]string{"channel": strconv.Itoa(ch.number)}
}

// recordFiles writes the file events from sftpRequests with a single fsync.
func (ch *channel) recordFiles(details []map[string]string) error {
	events := make([]recording.Event, len(details))
	for i, detail := range details {
		detail[audit.DetailEvent], detail["channel"] = "file", strconv.Itoa(ch.number)
		events[i].Detail = detail
	}
	return ch.recorder.Events(ch.ctx, events...)
}

// recordExit records the server's exit-status or exit-signal request (RFC 4254, section 6.10).
func (ch *channel) recordExit(r *ssh.Request) {
	detail := ch.detail()
	var exit struct{ Status uint32 }
	if r.Type == "exit-signal" {
		signal, _, _ := cutString(r.Payload)
		detail["signal"] = fmt.Sprintf("%.*s", maxSignal, signal)
	} else if ssh.Unmarshal(r.Payload, &exit) == nil {
		detail["status"] = strconv.FormatUint(uint64(exit.Status), 10)
	}
	ch.recorder.Later("exit", detail)
}

// record writes an event with the complete text, split into parts if it is long. An error closes the
// connection.
func (ch *channel) record(event, key, text string) error {
	detail := ch.detail()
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
