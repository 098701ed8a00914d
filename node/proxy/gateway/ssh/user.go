package ssh

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"io"
	"net"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/crypto/ssh"
)

const (
	// version starts with "OpenSSH" because OpenSSH sends endOfWrite only to such peers. Without that request,
	// `ssh host yes | head` would never exit.
	version = "SSH-2.0-OpenSSH_compatible iapmesh"

	openSSH = "SSH-2.0-OpenSSH" // prefix of OpenSSH's version string
)

// user is the connection to the user's client, after the login.
type user struct {
	*ssh.ServerConn
	opened   <-chan ssh.NewChannel
	requests <-chan *ssh.Request
}

// accept performs the handshake with the user's client, and logs in to the server as the requested account.
// It returns nil, nil if the client simply disconnected.
func (c *connection) accept() (*user, error) {
	const doing = "handshake with the user's program"
	_ = c.Client.SetDeadline(time.Now().Add(handshakeWait))
	hostKey, err := c.keys.Host()
	if err != nil {
		c.disconnect(c.line("%v", err))
		return nil, err
	}

	wire, isOpenSSH, err := greet(c.Client)
	if err != nil {
		return nil, unexpectedClose(doing, err)
	}

	// The client picks the cipher. OpenSSH would prefer ChaCha20 or CTR, which cost the node several times more
	// CPU. Some other clients, such as paramiko 2, do not support AES-GCM.
	ciphers := []string{ssh.CipherAES128GCM, ssh.CipherAES256GCM}
	if !isOpenSSH {
		ciphers = append(ciphers, ssh.CipherAES128CTR, ssh.CipherAES256CTR)
	}

	a := &authentication{connection: c}
	cfg := a.config()
	cfg.Config = algorithms(ciphers...)
	cfg.AddHostKey(hostKey)

	var u user
	u.ServerConn, u.opened, u.requests, err = ssh.NewServerConn(wire, cfg)
	if err != nil {
		return nil, cmp.Or(a.refused, unexpectedClose(doing, err))
	}

	if chosen, ok := u.Conn.(ssh.AlgorithmsConnMetadata); ok {
		wire.joins.Store(strings.Contains(chosen.Algorithms().Write.Cipher, "-gcm@"))
	}
	return &u, nil
}

// authentication accepts any method and any credential, because the tunnel has already authenticated the
// user. It never stores or forwards a credential.
type authentication struct {
	*connection
	handshake ssh.ServerPreAuthConn
	refused   error
}

func (a *authentication) config() *ssh.ServerConfig {
	return &ssh.ServerConfig{
		ServerVersion:       version,
		MaxAuthTries:        1, // the library disconnects after one failure, except for method "none"
		PreAuthConnCallback: func(c ssh.ServerPreAuthConn) { a.handshake = c },
		NoClientAuth:        true,
		NoClientAuthCallback: func(c ssh.ConnMetadata) (*ssh.Permissions, error) {
			err := a.admit(c)
			if err != nil {
				a.Client.Close() // otherwise ssh would prompt the user for a password
			}
			return nil, err
		},
		PasswordCallback: func(c ssh.ConnMetadata, _ []byte) (*ssh.Permissions, error) { return nil, a.admit(c) },
		KeyboardInteractiveCallback: func(
			c ssh.ConnMetadata, _ ssh.KeyboardInteractiveChallenge,
		) (*ssh.Permissions, error) {
			return nil, a.admit(c)
		},
		// This callback also runs for unsigned key queries, after which a client can still switch accounts.
		PublicKeyCallback: func(ssh.ConnMetadata, ssh.PublicKey) (*ssh.Permissions, error) { return nil, nil },
		VerifiedPublicKeyCallback: func(
			c ssh.ConnMetadata, _ ssh.PublicKey, _ *ssh.Permissions, _ string,
		) (*ssh.Permissions, error) {
			return nil, a.admit(c)
		},
	}
}

// admit logs in to the server, or tells the user why the login failed. The first refusal is final.
func (a *authentication) admit(c ssh.ConnMetadata) error {
	if a.refused != nil {
		return a.refused
	}
	_ = a.Client.SetDeadline(time.Time{})
	line, err := a.logIn(c.User())
	if err != nil {
		a.refused = err
		_ = a.Client.SetDeadline(time.Now().Add(loginWait))
		_ = a.handshake.SendAuthBanner(line + "\n")
	}
	return err
}

// wire wraps the user's connection for the SSH library.
type wire struct {
	net.Conn
	from    io.Reader // replays the bytes that greet read, then the rest of the connection
	greeted int       // bytes that greet already sent and that the library will write again

	joins atomic.Bool // writes can be merged, because the cipher leaves the packet length unencrypted
	held  []byte
}

// greet sends our version string and checks whether the client is OpenSSH. It writes first, because some
// clients wait for the server's version.
func greet(conn net.Conn) (w *wire, isOpenSSH bool, err error) {
	w = &wire{Conn: conn}
	begin := make([]byte, len(openSSH))
	w.greeted, err = io.WriteString(conn, version+"\r\n")
	if err != nil {
		return nil, false, err
	}
	n := 0
	for n < len(begin) && strings.HasPrefix(openSSH, string(begin[:n])) {
		more, err := conn.Read(begin[n:])
		if err != nil {
			return nil, false, err
		}
		n += more
	}
	w.from = io.MultiReader(bytes.NewReader(begin[:n]), conn)
	return w, string(begin) == openSSH, nil
}

func (w *wire) Read(b []byte) (int, error) { return w.from.Read(b) }

// Write merges the two writes that the library issues for a large packet, because each would become a
// separate tunnel message on every hop. The first write is exactly the size of the library's buffer and
// starts with the packet length.
func (w *wire) Write(b []byte) (int, error) {
	const first = 4096
	if w.greeted > 0 { // drop the library's version string, which greet already sent
		w.greeted -= len(b)
		return len(b), nil
	}
	if len(w.held) == 0 && (len(b) != first || !w.joins.Load() || binary.BigEndian.Uint32(b) <= first-4) {
		return w.Conn.Write(b)
	}
	w.held = append(w.held, b...)
	if len(w.held) == first {
		return len(b), nil
	}
	_, err := w.Conn.Write(w.held)
	w.held = w.held[:0]
	return len(b), err
}

// disconnect sends a disconnect message with the reason, before any key exchange (RFC 4253, sections 6 and
// 11.1).
func (c *connection) disconnect(line string) {
	const serviceNotAvailable = 7
	payload := ssh.Marshal(struct {
		Reason            uint32 `sshtype:"1"`
		Message, Language string
	}{Reason: serviceNotAvailable, Message: line})
	padding := 16 - (5+len(payload))%8
	packet := binary.BigEndian.AppendUint32([]byte(version+"\r\n"), uint32(1+len(payload)+padding))
	packet = append(append(packet, byte(padding)), payload...)
	_, _ = c.Client.Write(append(packet, make([]byte, padding)...))
}
