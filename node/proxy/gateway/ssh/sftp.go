package ssh

import (
	"encoding/binary"
	"strconv"
	"unicode/utf8"

	"golang.org/x/crypto/ssh"
)

// SFTP is parsed as OpenSSH implements it: see draft-ietf-secsh-filexfer-02 and section 4 of OpenSSH's
// PROTOCOL file. Each request starts with a 4-byte length, a type, and a 4-byte ID.
const (
	sftpHeader   = 5
	sftpOpen     = 3
	sftpExtended = 200

	// sftpHello is the start of the first request that common clients send, up to the last byte of the version.
	sftpHello = "\x00\x00\x00\x05\x01\x00\x00\x00"

	maxName = 4 << 10         // maximum length of a recorded file name, which matches Linux's limit
	maxHead = 2*maxName + 256 // maximum number of bytes parsed from a request
)

// fileAction describes what an SFTP request does and how many file names it takes.
type fileAction struct {
	name  string
	names int
}

// fileActions lists all requests that open a file or modify one by name. Other requests only look up names or
// use an open handle. The map is read-only.
var fileActions = map[byte]fileAction{
	sftpOpen: {"open", 1}, 9: {"setstat", 1}, 13: {"remove", 1}, 14: {"mkdir", 1}, 15: {"rmdir", 1},
	18: {"rename", 2}, 20: {"symlink", 2}, 21: {"link", 2}, sftpExtended: {"extension", 1},
}

// extensions lists the known SFTP extensions. Those without an action are not recorded, and unknown
// extensions are recorded by name. The map is read-only.
var extensions = map[string]fileAction{
	"posix-rename@openssh.com": {"rename", 2}, "hardlink@openssh.com": {"link", 2},
	"lsetstat@openssh.com": {"setstat", 1},

	"statvfs@openssh.com": {}, "fstatvfs@openssh.com": {}, "fsync@openssh.com": {}, "limits@openssh.com": {},
	"expand-path@openssh.com": {}, "users-groups-by-id@openssh.com": {}, "copy-data": {}, "home-directory": {},
}

const errSFTP = refusal("A request of SFTP is malformed, or a name is too long for the audit log.")

// sftpRequests parses and records an SFTP client's requests before the server receives them. The server acts
// only on complete requests, so a partial request can be forwarded before it is recorded.
type sftpRequests struct {
	record func(details []map[string]string) error

	head []byte // the part of the current request received so far
	skip int64  // remaining bytes of the request that need no parsing
}

func (s *sftpRequests) Write(p []byte) (int, error) {
	var found []map[string]string
	for rest := p; len(rest) > 0; {
		if s.skip > 0 {
			n := min(s.skip, int64(len(rest)))
			s.skip, rest = s.skip-n, rest[n:]
			continue
		}

		n := min(s.wanted()-len(s.head), len(rest))
		s.head, rest = append(s.head, rest[:n]...), rest[n:]
		if len(s.head) < s.wanted() {
			continue
		}

		detail, ok := describeSFTP(s.head)
		if !ok {
			return 0, errSFTP
		}
		if detail != nil {
			found = append(found, detail)
		}
		s.skip, s.head = s.size()-int64(len(s.head)), s.head[:0]
	}

	if len(found) > 0 {
		if err := s.record(found); err != nil {
			return 0, err
		}
	}
	return len(p), nil
}

// size returns the total size of the current request. Its header must have been received.
func (s *sftpRequests) size() int64 { return 4 + int64(binary.BigEndian.Uint32(s.head)) }

// wanted returns how many bytes of the current request must be parsed, based on the part received so far.
func (s *sftpRequests) wanted() int {
	if len(s.head) < sftpHeader || fileActions[s.head[4]].name == "" {
		return sftpHeader
	}
	return int(min(s.size(), maxHead))
}

// describeSFTP returns the event details for a request, or nil if the request is not recorded.
func describeSFTP(head []byte) (detail map[string]string, ok bool) {
	const afterID = sftpHeader + 4
	kind := head[4]
	action := fileActions[kind]
	if action.name == "" || len(head) < afterID {
		return nil, action.name == "" && binary.BigEndian.Uint32(head) > 0
	}

	keys, rest := []string{"path", "to"}, head[afterID:]
	if kind == sftpExtended {
		name, data, _ := cutString(rest)
		known, isKnown := extensions[name]
		switch {
		case !isKnown:
			keys[0] = "name"
		case known.name == "":
			return nil, true
		default:
			action, rest = known, data
		}
	}

	detail, keys = map[string]string{"action": action.name}, keys[:action.names]
	for _, key := range keys {
		detail[key], rest, ok = cutString(rest)
		if !ok {
			return nil, false
		}
		if !utf8.ValidString(detail[key]) {
			detail["quoted"] = "true"
		}
	}

	for _, key := range keys {
		if detail["quoted"] != "" {
			detail[key] = strconv.Quote(detail[key])
		}
		if len(detail[key]) > maxName {
			return nil, false
		}
	}

	if kind == sftpOpen {
		if len(rest) < 4 {
			return nil, false
		}
		detail["access"] = access(binary.BigEndian.Uint32(rest))
	}
	return detail, true
}

// access returns the access mode for SFTP open flags. Any flag that can modify a file (WRITE, APPEND, CREAT
// or TRUNC) counts as writing.
func access(flags uint32) string {
	const read, write, changes = 0x01, 0x02, 0x1e
	switch {
	case flags&changes == 0:
		return "read"
	case flags&(read|write) == write:
		return "write"
	}
	return "read,write" // without WRITE, OpenSSH opens the file for reading
}

func cutString(b []byte) (text string, rest []byte, ok bool) {
	var first struct {
		Text string
		Rest []byte `ssh:"rest"`
	}
	err := ssh.Unmarshal(b, &first)
	return first.Text, first.Rest, err == nil
}

// sftpDetector inspects the input of a command that might be an SFTP server, as with `sftp -s "sudo …"`. If
// the input starts like SFTP, it calls found and passes all input to requests.
type sftpDetector struct {
	found    func() error
	requests *sftpRequests

	matched int  // bytes of sftpHello matched so far
	other   bool // the input is not SFTP
}

func (d *sftpDetector) Write(p []byte) (int, error) {
	if missing := sftpHello[d.matched:]; missing != "" && !d.other {
		n := min(len(missing), len(p))
		d.matched, d.other = d.matched+n, string(p[:n]) != missing[:n]
		if n == len(missing) && !d.other {
			if err := d.found(); err != nil {
				return 0, err
			}
		}
	}
	if d.other {
		return len(p), nil
	}
	return d.requests.Write(p)
}
