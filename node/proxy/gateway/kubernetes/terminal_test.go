package kubernetes_test

import (
	"bytes"
	"net"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/kubernetes"
)

// kubectl is a fake client connection: the user's end of a Terminal.
type kubectl struct {
	net.Conn
	sends []byte
	got   bytes.Buffer
}

func (k *kubectl) Read(b []byte) (int, error)  { return copy(b, k.sends), nil }
func (k *kubectl) Write(b []byte) (int, error) { return k.got.Write(b) }

func resizeFrame() []byte { return masked(0x82, []byte("\x04"+`{"Width":80,"Height":24}`)) }

func TestNoticeIsInsertedIntoTerminalOutputAtMessageBoundary(t *testing.T) {
	t.Parallel()
	first := slices.Concat(frame(0x02, []byte("\x01one ")), frame(0x89, nil), frame(0x80, bytes.Repeat([]byte("x"), 200)))
	second := frame(0x82, []byte("\x01two"))
	both := slices.Concat(first, second)

	for _, text := range []string{"short", strings.Repeat("long ", 40)} {
		line := frame(0x82, []byte("\x01\r\n"+text+"\r\n"))
		for cut := range len(both) + 1 {
			user := &kubectl{}
			terminal := kubernetes.NewTerminal(user, resizeFrame())
			_, _ = terminal.Write(both[:cut])
			terminal.Say(text)
			n, err := terminal.Write(both[cut:])

			want := slices.Concat(first, line, second)
			if cut == 0 {
				want = slices.Concat(line, both)
			} else if cut > len(first) {
				want = slices.Concat(both, line)
			}
			if !bytes.Equal(user.got.Bytes(), want) || n != len(both)-cut || err != nil {
				t.Fatalf("Say after %d bytes: the user got %q and Write returned %d, %v; want the line at the next message boundary",
					cut, user.got.Bytes(), n, err)
			}
		}
	}
}

func TestNoticeIsDelayedUntilOutputIsKnownToBeTerminal(t *testing.T) {
	t.Parallel()
	user, output := &kubectl{sends: masked(0x82, []byte("\x00keys"))}, frame(0x82, []byte("\x01data"))
	terminal := kubernetes.NewTerminal(user, nil)

	terminal.Say("soon")
	_, _ = terminal.Read(make([]byte, 100))
	_, _ = terminal.Write(output)
	if !bytes.Equal(user.got.Bytes(), output) {
		t.Fatalf("before a terminal size is known, the user got %q, want only the cluster's output", user.got.Bytes())
	}

	user.sends = resizeFrame()
	_, _ = terminal.Read(make([]byte, 100))
	if want := slices.Concat(output, frame(0x82, []byte("\x01\r\nsoon\r\n"))); !bytes.Equal(user.got.Bytes(), want) {
		t.Errorf("after the resize message, the user got %q, want %q", user.got.Bytes(), want)
	}
}

// FuzzTerminal checks that, for any input from either side, the user gets all of the cluster's output and
// the inserted line at most once.
func FuzzTerminal(f *testing.F) {
	f.Add(resizeFrame(), frame(0x02, []byte("\x01a")), frame(0x80, []byte("b")))
	f.Fuzz(func(t *testing.T, sent, before, after []byte) {
		user := &kubectl{}
		terminal := kubernetes.NewTerminal(user, sent)
		_, _ = terminal.Write(before)
		terminal.Say("soon")
		_, _ = terminal.Write(after)

		got, want, line := user.got.Bytes(), slices.Concat(before, after), frame(0x82, []byte("\x01\r\nsoon\r\n"))
		for i := len(before); i <= len(want); i++ {
			if bytes.Equal(got, slices.Concat(want[:i], line, want[i:])) {
				return
			}
		}
		if !bytes.Equal(got, want) {
			t.Errorf("the user got %q, want %q with the line inserted at most once", got, want)
		}
	})
}
