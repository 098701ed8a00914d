package mysqlwire

import (
	"crypto/rand"
	"crypto/sha1" //nolint:gosec // the protocol has it
	"crypto/sha256"
	"crypto/subtle"
	"encoding/binary"
	"fmt"
	"slices"
)

// Capabilities is a set of capability flags that a server offers or a client accepts.
type Capabilities uint32

// The capability flags that the mesh needs to recognize. It offers only those in Understood.
const (
	WithDatabase   Capabilities = 1 << 3
	Compress       Capabilities = 1 << 5
	Protocol41     Capabilities = 1 << 9
	TLS            Capabilities = 1 << 11
	SecureLogin    Capabilities = 1 << 15
	PluginAuth     Capabilities = 1 << 19
	WithAttributes Capabilities = 1 << 20
	LongProof      Capabilities = 1 << 21
	DeprecateEOF   Capabilities = 1 << 24
	CompressZstd   Capabilities = 1 << 26

	// These flags do not affect framing: LONG_PASSWORD, which MariaDB omits, FOUND_ROWS, LONG_FLAG, NO_SCHEMA,
	// ODBC, IGNORE_SPACE, INTERACTIVE, IGNORE_SIGPIPE, TRANSACTIONS, RESERVED and SESSION_TRACK.
	harmless Capabilities = 1<<0 | 1<<1 | 1<<2 | 1<<4 | 1<<6 | 1<<8 | 1<<10 | 1<<12 | 1<<13 | 1<<14 | 1<<23
	// MULTI_STATEMENTS, MULTI_RESULTS and PS_MULTI_RESULTS.
	severalResults Capabilities = 1<<16 | 1<<17 | 1<<18

	// Understood is the set of capabilities that the mesh supports. It excludes compression, LOCAL INFILE,
	// query attributes, optional metadata, expired passwords, and anything that later servers add.
	Understood = harmless | severalResults | WithDatabase | Protocol41 | SecureLogin | PluginAuth |
		WithAttributes | LongProof | DeprecateEOF
)

// The supported authentication plugins.
const (
	NativePassword = "mysql_native_password"
	CachingSHA2    = "caching_sha2_password"
)

// The status bytes that follow MoreData during CachingSHA2 authentication.
const (
	ProofAccepted = 3
	SendPassword  = 4
)

const (
	protocolVersion = 10
	nonceSize       = 20
	noncePart       = 8 // nonce bytes that precede the capabilities in a greeting
)

// Greeting is the server's initial handshake packet. It omits MariaDB's extended capabilities.
type Greeting struct {
	Version      string
	Connection   uint32 // the connection ID, as used by KILL
	Nonce        []byte
	Capabilities Capabilities
	Collation    byte
	Status       uint16
	Method       string
}

// ParseGreeting parses a server's greeting. It returns an *Error if the server sent an error packet instead.
func ParseGreeting(payload []byte) (*Greeting, error) {
	f := Fields{Rest: payload}
	switch version := f.Number(1); version {
	case protocolVersion:
	case Failure:
		return nil, ParseError(payload)
	default:
		return nil, fmt.Errorf("%w: the server does not greet as MySQL does", ErrMalformed)
	}

	g := &Greeting{Version: f.Text(), Connection: uint32(f.Number(4)), Nonce: f.Bytes(noncePart)}
	f.Number(1)
	g.Capabilities = Capabilities(f.Number(2))
	g.Collation, g.Status = byte(f.Number(1)), uint16(f.Number(2))
	g.Capabilities |= Capabilities(f.Number(2) << 16)
	f.Bytes(1 + 10) // the size of the nonce, and a filler
	g.Nonce = slices.Concat(g.Nonce, f.Bytes(nonceSize-noncePart))
	f.Number(1)
	g.Method = f.Text()

	const required = Protocol41 | SecureLogin | PluginAuth
	if f.Short || g.Capabilities&required != required {
		return nil, fmt.Errorf("%w: the server's greeting is not one of MySQL 5.5 or later", ErrMalformed)
	}
	return g, nil
}

// Payload encodes the greeting.
func (g *Greeting) Payload() []byte {
	b := append(append([]byte{protocolVersion}, g.Version...), 0)
	b = binary.LittleEndian.AppendUint32(b, g.Connection)
	b = append(append(b, g.Nonce[:noncePart]...), 0)
	b = binary.LittleEndian.AppendUint16(b, uint16(g.Capabilities))
	b = binary.LittleEndian.AppendUint16(append(b, g.Collation), g.Status)
	b = binary.LittleEndian.AppendUint16(b, uint16(g.Capabilities>>16))
	b = append(append(b, nonceSize+1), make([]byte, 10)...)
	b = append(append(b, g.Nonce[noncePart:]...), 0)
	return append(append(b, g.Method...), 0)
}

// NewNonce returns a random nonce. It contains no zero byte, because some clients would truncate it there.
func NewNonce() []byte { return []byte(rand.Text()[:nonceSize]) }

// Login is the client's handshake response to the greeting.
type Login struct {
	Capabilities Capabilities
	MaxPacket    uint32
	Collation    byte
	User         string
	Proof        []byte
	Database     string
	Method       string
	Attributes   []Attribute
}

// Attribute is a connection attribute with which a client describes itself.
type Attribute struct{ Name, Value string }

const loginFiller = 23

// ParseLogin parses a client's handshake response, and keeps only the capabilities in offered. All errors
// have type *Error.
func ParseLogin(payload []byte, offered Capabilities) (*Login, error) {
	f := Fields{Rest: payload}
	asked := Capabilities(f.Number(4))
	l := &Login{Capabilities: asked & offered, MaxPacket: uint32(f.Number(4)), Collation: byte(f.Number(1))}
	f.Bytes(loginFiller)

	switch {
	case asked&TLS != 0 && len(f.Rest) == 0:
		return nil, BadHandshake.With("turn TLS off in the program: the connection is encrypted from this port on")
	case asked&(Compress|CompressZstd) != 0:
		return nil, BadHandshake.With("turn compression off in the program")
	case asked&Protocol41 == 0 || asked&SecureLogin == 0:
		return nil, BadHandshake.With("the program does not speak the protocol of MySQL 4.1 or later")
	}

	// Without LongProof, the length is a single byte, which is the same encoding for lengths below 251.
	l.User, l.Proof = f.Text(), f.Counted()
	if asked&WithDatabase != 0 {
		l.Database = f.Text()
	}
	l.Method = NativePassword
	if asked&PluginAuth != 0 {
		l.Method = f.Text()
	}

	if asked&WithAttributes != 0 && len(f.Rest) > 0 {
		list := Fields{Rest: f.Counted()}
		for len(list.Rest) > 0 {
			l.Attributes = append(l.Attributes, Attribute{string(list.Counted()), string(list.Counted())})
		}
		f.Short = f.Short || list.Short
	}

	if f.Short {
		return nil, BadHandshake.With("the packet of the login is malformed")
	}
	return l, nil
}

// Head returns the fixed-size prefix of Payload. Sent on its own with the TLS capability, it asks the server
// to start TLS.
func (l *Login) Head() []byte {
	b := binary.LittleEndian.AppendUint32(nil, uint32(l.Capabilities))
	b = binary.LittleEndian.AppendUint32(b, l.MaxPacket)
	return append(append(b, l.Collation), make([]byte, loginFiller)...)
}

// Payload encodes the login.
func (l *Login) Payload() []byte {
	b := appendCounted(append(append(l.Head(), l.User...), 0), l.Proof)
	if l.Capabilities&WithDatabase != 0 {
		b = append(append(b, l.Database...), 0)
	}
	if l.Capabilities&PluginAuth != 0 {
		b = append(append(b, l.Method...), 0)
	}
	if l.Capabilities&WithAttributes == 0 {
		return b
	}
	var list []byte
	for _, a := range l.Attributes {
		list = appendCounted(appendCounted(list, []byte(a.Name)), []byte(a.Value))
	}
	return appendCounted(b, list)
}

// Knows reports whether [Prove] supports an authentication method.
func Knows(method string) bool { return method == NativePassword || method == CachingSHA2 }

// Prove returns the authentication response for a password and nonce. The method must be one that [Knows]
// accepts.
func Prove(method, password string, nonce []byte) []byte {
	if password == "" {
		return nil
	}
	if method == NativePassword {
		hash1 := sha1.Sum([]byte(password))              //nolint:gosec // the protocol has it
		hash2 := sha1.Sum(hash1[:])                      //nolint:gosec // the same
		mask := sha1.Sum(slices.Concat(nonce, hash2[:])) //nolint:gosec // the same
		subtle.XORBytes(mask[:], mask[:], hash1[:])
		return mask[:]
	}
	hash1 := sha256.Sum256([]byte(password))
	hash2 := sha256.Sum256(hash1[:])
	mask := sha256.Sum256(slices.Concat(hash2[:], nonce))
	subtle.XORBytes(mask[:], mask[:], hash1[:])
	return mask[:]
}

// Switch returns the AuthSwitchRequest payload with which a server requests another authentication method.
func Switch(method string, nonce []byte) []byte {
	return slices.Concat([]byte{EOF}, []byte(method), []byte{0}, nonce, []byte{0})
}

// ParseSwitch parses a payload created by [Switch].
func ParseSwitch(payload []byte) (method string, nonce []byte) {
	f := Fields{Rest: payload}
	f.Number(1)
	return f.Text(), f.Bytes(nonceSize)
}
