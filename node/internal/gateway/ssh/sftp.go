package ssh

import (
	"encoding/binary"
	"strconv"
	"unicode/utf8"

	"golang.org/x/crypto/ssh"
)

// SFTP is read as OpenSSH speaks it: draft-ietf-secsh-filexfer-02, and section 4 of its file PROTOCOL. Each
// request has a length of 4 bytes, a type, and an id of 4 bytes.
const (
	sftpHeader   = 5
	sftpOpen     = 3
	sftpExtended = 200

	// sftpHello begins the first request of common clients. The version follows.
	sftpHello = "\x00\x00\x00\x05\x01\x00\x00\x00"

	maxName = 4 << 10         // bytes in the recorded name of a file; Linux takes no longer one
	maxHead = 2*maxName + 256 // bytes that are read of a request
)

// fileAction is what a request does, and to how many names.
type fileAction struct {
	name  string
	names int
}

// fileActions has all requests that open a file, or change one by its name. The others only look at names, or
// use a file that is open. Never written.
var fileActions = map[byte]fileAction{
	sftpOpen: {"open", 1}, 9: {"setstat", 1}, 13: {"remove", 1}, 14: {"mkdir", 1}, 15: {"rmdir", 1},
	18: {"rename", 2}, 20: {"symlink", 2}, 21: {"link", 2}, sftpExtended: {"extension", 1},
}

// extensions has those that are known; the ones without an action are not recorded. Any other is recorded by
// its own name. Never written.
var extensions = map[string]fileAction{
	"posix-rename@openssh.com": {"rename", 2}, "hardlink@openssh.com": {"link", 2},
	"lsetstat@openssh.com": {"setstat", 1},

	"statvfs@openssh.com": {}, "fstatvfs@openssh.com": {}, "fsync@openssh.com": {}, "limits@openssh.com": {},
	"expand-path@openssh.com": {}, "users-groups-by-id@openssh.com": {}, "copy-data": {}, "home-directory": {},
}

const errSFTP = refusal("A request of SFTP is malformed, or a name is too long for the audit log.")

// sftpRequests takes what a client of SFTP sends, before the server does. The server acts only on a whole
// request, so the parts of one can pass before it is recorded.
type sftpRequests struct {
	record func(details []map[string]string) error

	head []byte // what has come of the request
	skip int64  // bytes of it that are not read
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

// size is that of the whole request, once its header has come.
func (s *sftpRequests) size() int64 { return 4 + int64(binary.BigEndian.Uint32(s.head)) }

// wanted says how much of the request is read, by what has come of it.
func (s *sftpRequests) wanted() int {
	if len(s.head) < sftpHeader || fileActions[s.head[4]].name == "" {
		return sftpHeader
	}
	return int(min(s.size(), maxHead))
}

// describeSFTP returns the details of a request's event; nil: it has none.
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

// access counts all flags as writing that can change a file: WRITE, APPEND, CREAT and TRUNC.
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

// sftpDetector takes the input of a command, which may be a server of SFTP, as with `sftp -s "sudo …"`. If
// the input begins like SFTP, it calls found, and then passes all on to requests.
type sftpDetector struct {
	found    func() error
	requests *sftpRequests

	matched int  // bytes of sftpHello
	other   bool // it is not SFTP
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
