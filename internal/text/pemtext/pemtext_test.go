package pemtext_test

import (
	"bytes"
	"crypto/x509"
	"encoding/pem"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/pemtext"
	"github.com/iapmesh/iapmesh/testkit/certtest"
)

const bom = "\uFEFF"

func TestConcatenatedFilesAreReadWhole(t *testing.T) {
	t.Parallel()
	first, second := certtest.New("first", 0, certtest.Day), certtest.New("second", 0, certtest.Day)
	want := x509.NewCertPool()
	want.AddCert(first.Certificate)
	want.AddCert(second.Certificate)

	for name, save := range map[string]func(string) string{
		"well-formed":              func(s string) string { return s },
		"no final newline":         strings.TrimSpace,
		"trailing space":           func(s string) string { return strings.TrimSpace(s) + " " },
		"BOM":                      func(s string) string { return bom + s },
		"two BOMs":                 func(s string) string { return bom + bom + s },
		"BOM and no final newline": func(s string) string { return bom + strings.TrimSpace(s) },
		"CRLF":                     func(s string) string { return strings.ReplaceAll(s, "\n", "\r\n") },
		"CR":                       func(s string) string { return strings.ReplaceAll(s, "\n", "\r") },
		"text before the block":    func(s string) string { return "Bag Attributes\n" + strings.TrimSpace(s) },
		"UTF-16": func(s string) string {
			return "\xff\xfe" + strings.Join(strings.Split(s, ""), "\x00") + "\x00"
		},
	} {
		text := []byte(save(first.PEM) + save(first.KeyPEM) + save(second.PEM))

		if got := pemtext.Blocks(text); len(got) != 3 {
			t.Errorf("%s: got %d blocks, want 3", name, len(got))
		}
		if got, err := pemtext.Certificates(text); err != nil || len(got) != 2 {
			t.Errorf("%s: got %d certificates and error %v, want 2 certificates", name, len(got), err)
		}
		if got, err := pemtext.Pool(text); err != nil || !got.Equal(want) {
			t.Errorf("%s: Pool gave error %v or the wrong CAs, want both CAs", name, err)
		}
		if why := pemtext.Unreadable(text); why != "" {
			t.Errorf("%s: Unreadable = %q, want no problem", name, why)
		}
	}
}

// Stored resources are compared by hash, so a well-formed CA must not look changed after an upgrade.
func TestCleanKeepsWellFormedText(t *testing.T) {
	t.Parallel()
	cert := certtest.New("CA", 0, certtest.Day).PEM

	for _, text := range []string{cert, "# Zürich\n" + cert + "\n" + strings.TrimSpace(cert) + " ",
		strings.ReplaceAll(cert+cert, "\n", "\r\n")} {
		if got := string(pemtext.Clean([]byte(text))); got != text {
			t.Errorf("Clean = %q, want %q", got, text)
		}
	}
}

func TestErrorForOtherInputMentionsPFX(t *testing.T) {
	t.Parallel()
	ca := certtest.New("CA", 0, certtest.Day)
	block := func(label string) string {
		return string(pem.EncodeToMemory(&pem.Block{Type: label, Bytes: []byte("0\x0b\x06\x09*\x86H\x86\xf7\r\x01\x07\x02")}))
	}

	for name, text := range map[string]string{
		"empty":                    "",
		"DER":                      string(ca.Raw),
		"PFX with a friendly name": "0\x82\x0a\x01\x02\x01\x03\x00S\x00h\x00o\x00p",
		"PFX in base64":            "MIIKAQIBAzCC\n",
		"PKCS #7":                  block("PKCS7"),
		"PKCS #7 as a certificate": block("CERTIFICATE"),
		"truncated":                ca.PEM[:100],
		"commented out":            "# " + strings.ReplaceAll(ca.PEM, "\n", "\n# "),
		"only a key":               ca.KeyPEM,
	} {
		_, err := pemtext.Certificates([]byte(text))
		pool, poolErr := pemtext.Pool([]byte(text))

		for _, err := range []error{err, poolErr} {
			if !fault.Is(err, fault.Invalid) || !strings.Contains(err.Error(), "PFX (PKCS #12), PKCS #7") {
				t.Errorf("%s: error = %v, want an Invalid error that mentions PFX and PKCS #7", name, err)
			}
		}
		if !pool.Equal(x509.NewCertPool()) {
			t.Errorf("%s: Pool = %v, want an empty pool, because nil means the system's CAs", name, pool)
		}
	}
}

func FuzzRead(f *testing.F) {
	cert := certtest.New("CA", 0, certtest.Day).PEM
	for _, seed := range []string{"", cert, bom + strings.TrimSpace(cert) + bom + cert, cert[:100], "-----END \r",
		"\xff\xfe-\x00", "-----END ----------BEGIN CERTIFICATE-----"} {
		f.Add([]byte(seed))
	}

	f.Fuzz(func(t *testing.T, data []byte) {
		original := bytes.Clone(data)
		_, err := pemtext.Certificates(data)
		_, poolErr := pemtext.Pool(data)
		for _, err := range []error{err, poolErr} {
			if err != nil && !strings.Contains(err.Error(), "PFX") {
				t.Errorf("error = %v, want it to mention PFX", err)
			}
		}
		if !bytes.Equal(data, original) {
			t.Errorf("the input changed to %q", data)
		}

		file := bom + strings.TrimSpace(string(pem.EncodeToMemory(&pem.Block{Type: "DATA", Bytes: data})))
		blocks := pemtext.Blocks([]byte(file + file))
		if len(blocks) != 2 || !bytes.Equal(blocks[0].Bytes, data) || !bytes.Equal(blocks[1].Bytes, data) {
			t.Errorf("Blocks = %v, want two blocks with the input", blocks)
		}
	})
}
