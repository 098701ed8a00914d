package mcp

import (
	"bytes"
	"encoding/json"
	"iter"
)

// These functions operate on JSON that json.Valid has accepted. Unlike a decoder, they expose duplicate keys
// and copy nothing. Values have no surrounding white space.

const space = " \t\r\n"

// members yields the keys of an object, with their quotes, and their values.
func members(object []byte) iter.Seq2[[]byte, []byte] {
	return func(yield func(key, value []byte) bool) {
		for key, rest := next(object[1:]); key != nil; key, rest = next(rest) {
			var value []byte
			if value, rest = next(rest); !yield(key, value) {
				return
			}
		}
	}
}

// next returns the next key or value in an object or array, and the remaining bytes. It returns nil at the
// end.
func next(b []byte) (value, rest []byte) {
	for b[0] <= ' ' || b[0] == ',' || b[0] == ':' {
		b = b[1:]
	}

	switch b[0] {
	case '}', ']':
		return nil, nil
	case '"', '{', '[':
	default:
		end := bytes.IndexAny(b, ",}]"+space)
		return b[:end], b[end:]
	}

	for i, depth := 0, 0; ; i++ {
		switch b[i] {
		case '"':
			for escaped := true; escaped; { // a quote is escaped if an odd number of backslashes precede it
				i += 1 + bytes.IndexByte(b[i+1:], '"')
				escaped = (i-len(bytes.TrimRight(b[:i], `\`)))%2 == 1
			}
		case '{', '[':
			depth++
		case '}', ']':
			depth--
		}
		if depth == 0 {
			return b[:i+1], b[i+1:]
		}
	}
}

// text decodes a JSON string. It returns "" for other values.
func text(value []byte) string {
	if len(value) == 0 || value[0] != '"' {
		return ""
	}
	if bytes.IndexByte(value, '\\') < 0 {
		return string(value[1 : len(value)-1])
	}
	var s string
	_ = json.Unmarshal(value, &s) // the JSON is known to be valid
	return s
}

// isEmpty reports whether a value is an object without members.
func isEmpty(value []byte) bool { return len(bytes.Trim(value, "{}"+space)) == 0 }

func isNull(value []byte) bool { return value == nil || string(value) == "null" }
