package ssh_test

import (
	"bytes"
	"encoding/binary"
	"maps"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/testkit/must"
)

func number(n uint32) []byte { return binary.BigEndian.AppendUint32(nil, n) }

// packet returns an SFTP request with the ID 3.
func packet(kind byte, fields ...[]byte) []byte {
	return sshString(string(slices.Concat([]byte{kind}, number(3), slices.Concat(fields...))))
}

// hello returns SSH_FXP_INIT, which has the protocol version in place of the ID.
func hello() []byte { return packet(1) }

func opens(name string, flags uint32) []byte {
	return packet(3, sshString(name), number(flags), number(0))
}

// files returns one line per file event, with its details sorted by name.
func (p *permit) files() (lines []string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, e := range p.events {
		var line []string
		for _, key := range slices.Sorted(maps.Keys(e.Detail)) {
			if key != "event" && key != "piece" && key != "channel" {
				line = append(line, key+"="+e.Detail[key])
			}
		}
		if e.Detail["event"] == "file" {
			lines = append(lines, strings.Join(line, " "))
		}
	}
	return lines
}

// sendInPieces writes data in pieces that the gateway reads one at a time. It returns what the server
// received.
func sendInPieces(user, server channelEnd, data []byte, piece int) string {
	for part := range slices.Chunk(data, piece) {
		_, _ = user.Write(part)
		synctest.Wait()
	}
	_ = user.CloseWrite()
	return readAll(server)
}

func TestSFTPFileOperationsAreRecorded(t *testing.T) {
	t.Parallel()
	stream, want := hello(), []string(nil)
	for _, c := range []struct {
		request []byte
		event   string
	}{
		{opens("a", 0x01), "access=read action=open path=a"},
		{opens("b\nü", 0x1a), "access=write action=open path=b\nü"},
		{packet(6, sshString("handle"), make([]byte, 8), sshString(string(opens("content", 1)))), ""},
		{opens("c", 0x03), "access=read,write action=open path=c"},
		{opens("emptied", 0x10), "access=read,write action=open path=emptied"},
		{packet(17, sshString("only looked at")), ""},
		{packet(9, sshString("d"), number(1), make([]byte, 8)), "action=setstat path=d"},
		{packet(13, sshString("e")), "action=remove path=e"},
		{packet(14, sshString("f"), number(0)), "action=mkdir path=f"},
		{packet(15, sshString("f")), "action=rmdir path=f"},
		{packet(18, sshString("g"), sshString("\xff")), `action=rename path="g" quoted=true to="\xff"`},
		{packet(20, sshString("h"), sshString("i")), "action=symlink path=h to=i"},
		{packet(200, sshString("posix-rename@openssh.com"), sshString("j"), sshString("k")), "action=rename path=j to=k"},
		{packet(200, sshString("hardlink@openssh.com"), sshString("l"), sshString("m")), "action=link path=l to=m"},
		{packet(200, sshString("lsetstat@openssh.com"), sshString("n"), number(0)), "action=setstat path=n"},
		{packet(200, sshString("limits@openssh.com")), ""},
		{packet(200, sshString("copy-file"), sshString("o"), sshString("p")), "action=extension name=copy-file"},
	} {
		stream = append(stream, c.request...)
		if c.event != "" {
			want = append(want, c.event)
		}
	}

	for request, text := range map[string]string{"subsystem": "sftp", "exec": "sudo /usr/lib/sftp-server"} {
		for _, piece := range []int{1, 7, len(stream)} {
			synctest.Test(t, func(t *testing.T) {
				l := newProxiedConn(t) // this route records no content
				must.Do(t, l.connect("deploy"))
				user, server := l.startProgram(false, request, text)
				if got := sendInPieces(user, server, stream, piece); got != string(stream) {
					t.Errorf("%s, pieces of %d bytes: the server read %q, want the stream unchanged", text, piece, got)
				}
				if diff := cmp.Diff(want, l.files()); diff != "" {
					t.Errorf("%s, pieces of %d bytes: file events (-want +got):\n%s", text, piece, diff)
				}
			})
		}
	}
}

func TestLongSFTPRequestsAreForwardedAndRecorded(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l, long := connected(t), strings.Repeat("n", 4<<10)
		user, server := l.startProgram(false, "subsystem", "sftp")
		stream := slices.Concat(packet(200, sshString("posix-rename@openssh.com"), sshString(long), sshString(long)),
			packet(13, sshString("padded"), make([]byte, 100<<10)), packet(13, sshString("next")))
		if got := sendInPieces(user, server, stream, 5000); got != string(stream) {
			t.Errorf("the server read %d bytes, want the %d bytes unchanged", len(got), len(stream))
		}
		if got := l.recorded("file", "path"); !slices.Equal(got, []string{long, "padded", "next"}) {
			t.Errorf("recorded paths = %.20q, want the long name, padded and next", got)
		}
	})
}

func TestUnrecordableSFTPRequestEndsChannel(t *testing.T) {
	t.Parallel()
	for _, request := range [][]byte{
		append(number(0), 4), append(number(0), 13), sshString("\x0d"), packet(13), packet(13, number(9), []byte("short")),
		packet(3, sshString("no flags")), packet(18, sshString("one name")), packet(200), opens(strings.Repeat("n", 4<<10+1), 1),
		opens(strings.Repeat("\xff", 2<<10), 1), opens(strings.Repeat("n", 20<<10), 1),
	} {
		synctest.Test(t, func(t *testing.T) {
			l := connected(t)
			user, server := l.startProgram(false, "subsystem", "sftp")
			if got := sendInPieces(user, server, request, len(request)); got != "" {
				t.Errorf("the server read %.30q, want nothing", got)
			}
			l.wantRefused(user, "A request of SFTP")
			l.startCommand(false)
		})
	}
}

// FuzzSFTP checks that every complete remove request that reaches the server has an audit event.
func FuzzSFTP(f *testing.F) {
	f.Add(slices.Concat(hello(), packet(13, sshString("a")), packet(4, sshString("h")), packet(13, sshString("b"))), uint8(4))
	f.Add(slices.Concat(packet(13, sshString("a")), number(0), packet(13, sshString("b"))), uint8(0))
	f.Fuzz(func(t *testing.T, stream []byte, piece uint8) {
		synctest.Test(t, func(t *testing.T) {
			l := connected(t)
			user, server := l.startProgram(false, "subsystem", "sftp")

			got, removals := bytes.NewBufferString(sendInPieces(user, server, stream[:min(len(stream), 1000)], int(piece)+1)), 0
			for got.Len() >= 4 {
				size := int(binary.BigEndian.Uint32(got.Next(4)))
				if body := got.Next(size); len(body) == size && size > 0 && body[0] == 13 {
					removals++
				}
			}

			if n := strings.Count(strings.Join(l.recorded("file", "action"), " "), "remove"); n != removals {
				t.Errorf("%d removals are recorded, want %d", n, removals)
			}
		})
	})
}
