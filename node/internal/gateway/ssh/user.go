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
	// OpenSSH sends endOfWrite only to a version that begins with its name. Without that request,
	// `ssh host yes | head` never ends.
	version = "SSH-2.0-OpenSSH_compatible iapmesh"

	openSSH = "SSH-2.0-OpenSSH" // begins the version of OpenSSH
)

// user is the connection to the user's program, after the login.
type user struct {
	*ssh.ServerConn
	opened   <-chan ssh.NewChannel
	requests <-chan *ssh.Request
}

// accept makes the handshake with the user's program, and logs in to the server as the account that it names.
// Both results are nil if the program has just left.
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
		return nil, broken(doing, err)
	}
	// The client chooses. OpenSSH would take ChaCha20 or CTR first, which cost a node several times more. Some
	// other clients, such as paramiko 2, have no AES-GCM.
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
		return nil, cmp.Or(a.refused, broken(doing, err))
	}
	if chosen, ok := u.Conn.(ssh.AlgorithmsConnMetadata); ok {
		wire.joins.Store(strings.Contains(chosen.Algorithms().Write.Cipher, "-gcm@"))
	}
	return &u, nil
}

// authentication takes any method and any credential, because the tunnel has proved who calls. It neither
// keeps a credential nor passes one on.
type authentication struct {
	*connection
	handshake ssh.ServerPreAuthConn
	refused   error
}

func (a *authentication) config() *ssh.ServerConfig {
	return &ssh.ServerConfig{
		ServerVersion:       version,
		MaxAuthTries:        1, // the library then disconnects, unless the method was "none"
		PreAuthConnCallback: func(c ssh.ServerPreAuthConn) { a.handshake = c },
		NoClientAuth:        true,
		NoClientAuthCallback: func(c ssh.ConnMetadata) (*ssh.Permissions, error) {
			err := a.admit(c)
			if err != nil {
				a.Client.Close() // or ssh would go on, and ask the user for a password
			}
			return nil, err
		},
		PasswordCallback: func(c ssh.ConnMetadata, _ []byte) (*ssh.Permissions, error) { return nil, a.admit(c) },
		KeyboardInteractiveCallback: func(
			c ssh.ConnMetadata, _ ssh.KeyboardInteractiveChallenge,
		) (*ssh.Permissions, error) {
			return nil, a.admit(c)
		},
		// This one also answers mere questions, after which a client can name another account.
		PublicKeyCallback: func(ssh.ConnMetadata, ssh.PublicKey) (*ssh.Permissions, error) { return nil, nil },
		VerifiedPublicKeyCallback: func(
			c ssh.ConnMetadata, _ ssh.PublicKey, _ *ssh.Permissions, _ string,
		) (*ssh.Permissions, error) {
			return nil, a.admit(c)
		},
	}
}

// admit logs in to the server, or tells the user why not. The first refusal is final.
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

// wire is the user's connection as the library gets it.
type wire struct {
	net.Conn
	from    io.Reader // what greet has read, and then the rest
	greeted int       // bytes that greet has written, and that the library will write again

	joins atomic.Bool // the cipher does not encrypt the length of a packet
	held  []byte
}

// greet sends the version, and looks at that of the user's program, which may have waited for it.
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

// Write joins the two writes that the library makes of a large packet: each would be a message of the
// tunnel, on every node of its way. The first is as long as the library's buffer, and begins with the length
// of the packet.
func (w *wire) Write(b []byte) (int, error) {
	const first = 4096
	if w.greeted > 0 { // the library writes its version by itself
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

// disconnect says why there will be no key exchange (RFC 4253, sections 6 and 11.1).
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
