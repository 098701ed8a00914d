package upstream

import (
	"cmp"
	"net/http"
	"net/textproto"
	"strings"

	"golang.org/x/net/http/httpguts"
)

// appendHead appends the wire form of a GET or HEAD request to b. The output matches Request.Write, except
// that the headers are unsorted. It returns nil if Request.Write would add, change or reject anything, in
// which case the caller must use Request.Write.
func appendHead(b []byte, r *http.Request) []byte {
	host, uri := cmp.Or(r.Host, r.URL.Host), r.URL.RequestURI()
	agent, hasAgent := r.Header["User-Agent"]
	if r.Method != http.MethodGet && r.Method != http.MethodHead || r.Body != nil || r.ContentLength != 0 ||
		r.Close || len(r.TransferEncoding) > 0 || !hasAgent || len(agent) > 1 ||
		!httpguts.ValidHostHeader(host) || strings.Contains(host, "%") || strings.ContainsFunc(uri, isControl) {
		return nil
	}

	b = append(append(append(b, r.Method...), ' '), uri...)
	b = append(append(b, " HTTP/1.1\r\nHost: "...), host...)

	for name, lines := range r.Header {
		switch name {
		case "Host", "Content-Length", "Transfer-Encoding", "Trailer":
			continue
		}
		if !httpguts.ValidHeaderFieldName(name) {
			return nil
		}
		for _, line := range lines {
			if strings.IndexByte(line, '\n') >= 0 || strings.IndexByte(line, '\r') >= 0 {
				return nil
			}
			if line != "" || name != "User-Agent" {
				b = append(append(append(append(b, "\r\n"...), name...), ": "...), textproto.TrimString(line)...)
			}
		}
	}

	return append(b, "\r\n\r\n"...)
}

func isControl(r rune) bool { return r < ' ' || r == 0x7f }
