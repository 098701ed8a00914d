package e2e_test

import (
	"fmt"
	"net"
	"os"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// TestSSHByOthersUnderAMemoryCap has ana stall four connections in both directions. Their windows are 960
// MiB, and the kernel lets the node grow by 600.
func TestSSHByOthersUnderAMemoryCap(t *testing.T) {
	if os.Getenv("IAPMESH_APPS") == "" {
		t.Skip("make e2e-apps runs this test")
	}
	const connections, forwardings, room = 4, 60, 600 << 20
	t.Setenv("GOGC", "") // the nodes inherit it
	s := startSSHStory(t, "")
	s.applies(strings.Replace(s.route(), "root]}", "root], forward: true}", 1))
	node, bob := s.In("us-east"), s.person("bob")
	bob.signsIn(node, s.Hosts.Echo)
	before, most := peakMemory(t, node.PID), uint64(processStatus(t, node.PID, "VmData"))<<10+room
	if err := unix.Prlimit(node.PID, unix.RLIMIT_DATA, &unix.Rlimit{Cur: most, Max: most}, nil); err != nil {
		t.Fatal(err)
	}

	target, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer target.Close()
	var ends []net.Conn
	keep := func(c net.Conn, err error) {
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { c.Close() })
		ends = append(ends, c)
	}
	var terminals []*sshTerminal
	for range connections {
		here := "127.0.0.1:" + freePort(t)
		term := s.opensTerminal(fmt.Sprintf("ssh -L %s:%s %s", here, target.Addr(), deploy))
		term.shows("$ ")
		terminals = append(terminals, term)
		for range forwardings {
			keep(net.Dial("tcp", here))
			keep(target.Accept())
		}
	}
	data := make([]byte, 16<<20)
	for _, c := range ends {
		_ = c.(*net.TCPConn).SetWriteBuffer(16 << 10) // it only spares the kernel's memory
		go func() { _, _ = c.Write(data) }()          // nobody reads
	}

	eventually(t, 3*time.Minute, "a stalled connection ends, and says why", func() error {
		bob.isServed(node)
		shown := ""
		for _, term := range terminals {
			shown += term.shown.String()
		}
		return has(shown, "iapmesh: Too much of your data waits in this proxy")
	})
	s.prints("ssh "+deploy+" echo hello", "hello")
	after := peakMemory(t, node.PID)
	t.Logf("the node grew from %d to %d MiB", before>>20, after>>20)
	if after-before > room {
		t.Error("this is more than the cap")
	}
}
