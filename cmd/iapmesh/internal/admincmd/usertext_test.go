package admincmd

import (
	"fmt"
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
		"\uFEFFa\uFEFFb":                 "ab",
		"\x80\x01 \r\n":                  "\x80\x01 \r\n",
	} {
		if got, err := secretValue(c, "f", []byte(file)); err != nil || string(got) != want {
			t.Errorf("%q is stored as %q, %v; want %q", file, got, err, want)
		}
	}
}

func TestSecretValueRefusesTextInUnsupportedEncoding(t *testing.T) {
	t.Parallel()
	for name, file := range map[string]string{
		"UTF-16 without a BOM": "a\x00b\x00",
		"UTF-16 after UTF-8":   "ab\n\xff\xfec\x00d\x00",
		"UTF-8 after UTF-16":   "\xff\xfea\x00b\x00c\x00d\x00efg\n",
		"UTF-32":               "\xff\xfe\x00\x00a\x00\x00\x00",
	} {
		_, err := secretValue(cli.New(strings.NewReader(""), io.Discard, io.Discard), "f", []byte(file))
		if err == nil || !strings.Contains(err.Error(), "encoding") {
			t.Errorf("%s: got error %v, want one about the encoding", name, err)
		}
	}
}

func TestSecretValueMentionsPFXForBinaryFile(t *testing.T) {
	t.Parallel()
	for _, file := range []string{"0\x82\x0a\x01\x00S\x00h\x00o\x00p", "0\x82\x0a\x01"} { // with and without a name
		var notes strings.Builder
		_, err := secretValue(cli.New(strings.NewReader(""), io.Discard, &notes), "f", []byte(file))

		if said := fmt.Sprint(err, notes.String()); !strings.Contains(said, "PFX") || strings.Contains(said, "UTF-16") {
			t.Errorf("%q: the command says %q, want it to mention PFX and not UTF-16", file, said)
		}
		if strings.Contains(notes.String(), "stored") {
			t.Errorf("%q: the command says %q, but the leader may yet refuse the value", file, notes.String())
		}
	}
}
