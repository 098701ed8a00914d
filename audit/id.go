package audit

import (
	"encoding/hex"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// ID identifies a record by the node that wrote it, the node's run, and the record's index in the run's tree.
type ID struct {
	Node, Run string
	Seq       uint64
}

// IsZero reports whether id is the zero value, which identifies no record.
func (id ID) IsZero() bool { return id == ID{} }

// String formats the ID as node/run/seq.
func (id ID) String() string { return string(id.append(nil)) }

func (id ID) append(b []byte) []byte {
	b = append(b, id.Node...)
	b = append(b, '/')
	b = append(b, id.Run...)
	b = append(b, '/')
	return strconv.AppendUint(b, id.Seq, 10)
}

// MarshalText implements encoding.TextMarshaler, using the same format as String.
func (id ID) MarshalText() ([]byte, error) { return id.append(nil), nil }

// UnmarshalText implements encoding.TextUnmarshaler using ParseID.
func (id *ID) UnmarshalText(b []byte) (err error) {
	*id, err = ParseID(string(b))
	return err
}

// ParseID parses an ID of the form node/run/seq.
func ParseID(s string) (ID, error) {
	node, rest, ok1 := strings.Cut(s, "/")
	run, seq, ok2 := strings.Cut(rest, "/")
	n, err := strconv.ParseUint(seq, 10, 64)
	if !ok1 || !ok2 || err != nil || node == "" || run == "" {
		return ID{}, fault.New(fault.Invalid, "audit id %.80q: must have the form node/run/number", s)
	}
	return ID{Node: node, Run: run, Seq: n}, nil
}

// Run identifies the log that a node writes between a start and the following stop. It consists of the start
// time in milliseconds (48 bits) and 16 random bits, so runs sort by age. Its string form is 16 hexadecimal
// digits.
type Run uint64

func (r Run) String() string { return fmt.Sprintf("%016x", uint64(r)) }

// Started returns the run's start time according to the node's clock.
func (r Run) Started() time.Time { return time.UnixMilli(int64(r >> 16)).UTC() }

// ParseRun parses a run from 16 lowercase hexadecimal digits. Zero is not a valid run.
func ParseRun(s string) (Run, error) {
	b, err := hex.DecodeString(s)
	if err != nil || len(b) != 8 || strings.ToLower(s) != s {
		return 0, fault.New(fault.Invalid, "audit run %.40q: must have 16 hexadecimal digits", s)
	}
	var r Run
	for _, c := range b {
		r = r<<8 | Run(c)
	}
	if r == 0 {
		return 0, fault.New(fault.Invalid, "audit run: must not be zero")
	}
	return r, nil
}
