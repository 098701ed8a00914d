package proxy

import "strings"

// The functions in this file rewrite the URLs in a header value and leave all other bytes unchanged.

// mapRefresh rewrites the URL in a Refresh header, which looks like 0; url=/login, 0;URL='/login' or 0,/login
// (HTML, "shared declarative refresh steps").
func mapRefresh(line string, change func(string) string) string {
	const space = " \t"
	at := strings.TrimLeft(strings.TrimLeft(strings.TrimLeft(line, space), "0123456789."), space)
	if at != "" && (at[0] == ';' || at[0] == ',') {
		at = strings.TrimLeft(at[1:], space)
	}
	if name, value, ok := strings.Cut(at, "="); ok && strings.EqualFold(strings.TrimRight(name, space), "url") {
		at = strings.TrimLeft(value, space)
	}
	start := len(line) - len(at)
	if at != "" && (at[0] == '"' || at[0] == '\'') {
		start++
		at, _, _ = strings.Cut(at[1:], at[:1])
	}
	return line[:start] + change(at) + line[start+len(at):]
}

// mapLinks rewrites the target URLs in a Link header (RFC 8288). It skips quoted strings, such as the title
// in </a>; rel=next, </b>; title="<no target>".
func mapLinks(line string, change func(string) string) string {
	var out strings.Builder
	done, quoted := 0, false
	for i := 0; i < len(line); i++ {
		switch c := line[i]; {
		case c == '"':
			quoted = !quoted
		case c == '\\' && quoted:
			i++
		case c == '<' && !quoted:
			at, _, closed := strings.Cut(line[i+1:], ">")
			if !closed {
				return out.String() + line[done:]
			}
			out.WriteString(line[done : i+1])
			out.WriteString(change(at))
			i += 1 + len(at)
			done = i
		}
	}
	return out.String() + line[done:]
}
