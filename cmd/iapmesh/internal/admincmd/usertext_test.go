package admincmd

import (
	"io"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
)

func TestSecretValueNormalizesTextAndKeepsBinary(t *testing.T) {
	t.Parallel()
	c := cli.New(strings.NewReader(""), io.Discard, io.Discard)
	for file, want := range map[string]string{
		"\uFEFFa b \r\n":                 "a b",
		"\xff\xfea\x00b\x00\r\x00\n\x00": "ab",
		"\x80\x01 \r\n":                  "\x80\x01 \r\n",
	} {
		if got, err := secretValue(c, "f", []byte(file)); err != nil || string(got) != want {
			t.Errorf("%q is stored as %q, %v; want %q", file, got, err, want)
		}
	}
}
