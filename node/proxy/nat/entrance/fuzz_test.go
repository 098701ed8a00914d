package entrance

import (
	"bytes"
	"io"
	"testing"
	"testing/iotest"
)

func FuzzTextRoundTrip(f *testing.F) {
	f.Add([]byte("\x03abcrest"))
	f.Add([]byte("\x00"))
	f.Add([]byte("\xffabc"))
	f.Fuzz(func(t *testing.T, data []byte) {
		r := bytes.NewReader(data)
		text, err := readText(r)
		if err != nil {
			return
		}

		var again bytes.Buffer
		if err := writeText(&again, text); err != nil || !bytes.Equal(again.Bytes(), data[:len(data)-r.Len()]) {
			t.Errorf("readText = %q for the input %q, but writeText does not reproduce the input (error: %v)", text, data, err)
		}
	})
}

func FuzzFrames(f *testing.F) {
	f.Add([]byte("\x00\x02ab\x00\x00\x00\x01c"))
	f.Add([]byte("\xff\xffab"))
	f.Fuzz(func(t *testing.T, data []byte) {
		var want []byte
		for rest := data; len(rest) >= frameHead; {
			end := min(frameHead+int(rest[0])<<8+int(rest[1]), len(rest))
			want, rest = append(want, rest[frameHead:end]...), rest[end:]
		}

		c := &frames{r: iotest.OneByteReader(bytes.NewReader(data)), empty: func() error { return nil }}
		if got, err := io.ReadAll(c); err != nil || !bytes.Equal(got, want) {
			t.Errorf("frame payloads = %q, want %q (error: %v)", got, want, err)
		}
	})
}

func FuzzHTTPProxyResponse(f *testing.F) {
	f.Add([]byte("HTTP/1.1 200 Connection established\r\n\r\n"))
	f.Add([]byte("HTTP/1.0 407 secret\r\nProxy-Authenticate: Basic\r\n\r\n"))
	f.Add([]byte("secret"))
	f.Fuzz(func(t *testing.T, data []byte) {
		err := askProxy(struct {
			io.Reader
			io.Writer
		}{bytes.NewReader(data), io.Discard}, nil, "sites.test:443")
		if err == nil && !bytes.HasPrefix(data, []byte("HTTP/")) ||
			err != nil && bytes.Contains([]byte(err.Error()), []byte("secret")) {
			t.Errorf("askProxy with the response %q: got error %v, want success only for HTTP, and no response text in the error",
				data, err)
		}
	})
}
