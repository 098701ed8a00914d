package ssh_test

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/crypto/ssh"

	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestOnlyTheServerAnswersKeepAlives(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"keepalive@openssh.com", "keepalive@jcraft.com"} {
		for _, onChannel := range []bool{false, true} {
			t.Run(fmt.Sprint(name, " ", onChannel), func(t *testing.T) {
				t.Parallel()
				synctest.Test(t, func(t *testing.T) {
					l := connected(t)
					user, server := l.startCommand(false)
					atServer, answered := l.requests, make(chan error, 1)
					if onChannel {
						atServer = server.requests
					}

					go func() {
						var err error
						if onChannel {
							_, err = user.SendRequest(name, true, sshString("payload"))
						} else {
							_, _, err = l.user.SendRequest(name, true, sshString("payload"))
						}
						answered <- err
					}()

					time.Sleep(time.Hour)
					if len(answered) > 0 || len(atServer) != 1 {
						t.Fatalf("the user got %d replies before the server answered, and the server got %d requests; want 0 and 1",
							len(answered), len(atServer))
					}

					r := <-atServer
					if r.Type != "keepalive@openssh.com" || len(r.Payload) > 0 {
						t.Errorf("the server received %s %q, want keepalive@openssh.com without a payload", r.Type, r.Payload)
					}
					must.Do(t, r.Reply(false, nil))
					must.Do(t, <-answered)
				})
			})
		}
	}
}

// The user disconnects while a keep-alive is unanswered, as ssh does after ServerAliveCountMax.
func TestUserCanDisconnectFromUnresponsiveServer(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := connected(t)
		go func() { _, _, _ = l.user.SendRequest("keepalive@openssh.com", true, nil) }()
		synctest.Wait()
		must.Do(t, l.user.Close())
		<-l.served
		must.Do(t, l.err)
	})
}

func TestGCMCipherIsForcedOnlyForOpenSSHClients(t *testing.T) {
	t.Parallel()
	for version, want := range map[string]string{
		"SSH-2.0-OpenSSH_9.2p1": ssh.CipherAES128GCM, "SSH-2.0-paramiko_2.12.0": ssh.CipherAES128CTR,
		"SSH-2.0-Open": ssh.CipherAES128CTR,
	} {
		synctest.Test(t, func(t *testing.T) {
			l := newProxiedConn(t)
			l.client.ClientVersion = version
			l.client.Ciphers = []string{ssh.CipherChaCha20Poly1305, ssh.CipherAES128CTR, ssh.CipherAES128GCM}
			must.Do(t, l.connect("deploy"))
			if got := l.user.Conn.(ssh.AlgorithmsConnMetadata).Algorithms().Read.Cipher; got != want {
				t.Errorf("cipher negotiated with %s = %s, want %s", version, got, want)
			}
		})
	}
}
