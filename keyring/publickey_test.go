package keyring_test

import (
	"bytes"
	"crypto/ed25519"
	"encoding/hex"
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

func TestPublicKeyTextRoundTrips(t *testing.T) {
	t.Parallel()
	text := keyring.PublicKeyText(public("key"))
	if want := fmt.Sprintf("%s %x", keyring.KeyID(public("key")), []byte(public("key"))); text != want {
		t.Errorf("PublicKeyText = %q, want %q", text, want)
	}

	for _, in := range []string{text, text + "\n", strings.ToUpper(text[17:]), "  " + text[17:]} {
		if got, err := keyring.ParsePublicKey(in); err != nil || !got.Equal(public("key")) {
			t.Errorf("ParsePublicKey(%q) = %x, %v; want the original key", in, got, err)
		}
	}

	secret, err := keyring.GenerateKey([32]byte{1}, nil)
	if err != nil {
		t.Fatal(err)
	}
	for name, tc := range map[string]struct{ in, wantText string }{
		"nothing":             {"", "must be 64 hex digits"},
		"the key itself":      {secret.String(), "this is the secret key"},
		"another's id":        {keyring.KeyID(public("x")) + text[16:], "copied it completely"},
		"a changed character": {text[:40] + string('0'+'1'-text[40]&1) + "x" + text[42:], "must be 64 hex digits"},
		"too short":           {text[17:70], "must be 64 hex digits"},
		"three words":         {text + " x", "before them"},
		"a book":              {strings.Repeat("a", 4096), "4096 characters"},
	} {
		_, err := keyring.ParsePublicKey(tc.in)
		wantRefusal(t, err, fault.Invalid, tc.wantText)
		if strings.Contains(fmt.Sprint(err), secret.String()) {
			t.Errorf("%s: the error contains the secret key, want it omitted", name)
		}
	}
}

// A low-order point is unsafe as a public key, because signatures can be forged without a private key: 64
// zero bytes, or nearly, verify for a good share of all messages.
func TestWeakPublicKeyIsRejected(t *testing.T) {
	t.Parallel()
	for _, y := range []string{
		"0000000000000000000000000000000000000000000000000000000000000000",
		"0100000000000000000000000000000000000000000000000000000000000000",
		"26e8958fc2b227b045c3f489f2ef98f0d5dfac05d3c63339b13802886d53fc05",
		"c7176a703d4dd84fba3c0b760d10670f2a2053fa2c39ccc64ec7fd7792ac037a",
		"ecffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff7f",
		"edffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff7f",
		"eeffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff7f",
	} {
		for _, sign := range []byte{0, 0x80} {
			pub, err := hex.DecodeString(y)
			if err != nil {
				t.Fatal(err)
			}
			pub[31] |= sign

			_, err = keyring.IssueKey(keyring.KeyRequest{PublicKey: pub, Name: "edge",
				Grants: []keyring.Role{keyring.RoleProxy}, Now: now})
			wantRefusal(t, err, fault.Invalid, "low-order")
		}
	}

	// The check is needed because the library accepts the signature (R = identity, S = 0) under the identity
	// point for any message.
	identity, _ := hex.DecodeString("0100000000000000000000000000000000000000000000000000000000000000")
	if !ed25519.Verify(identity, []byte("let me in"), append(bytes.Clone(identity), make([]byte, 32)...)) {
		t.Error("ed25519.Verify now rejects low-order keys itself, so the check in IssueKey can be removed")
	}
}

func FuzzParsePublicKey(f *testing.F) {
	f.Add(keyring.PublicKeyText(public("key")))
	f.Add(hex.EncodeToString(public("key")))
	f.Add("iapk_")
	f.Add("a b")

	f.Fuzz(func(t *testing.T, in string) {
		pub, err := keyring.ParsePublicKey(in)
		if err != nil {
			if !fault.Is(err, fault.Invalid) {
				t.Fatal(err)
			}
			return
		}

		if again, err := keyring.ParsePublicKey(keyring.PublicKeyText(pub)); err != nil || !again.Equal(pub) {
			t.Fatalf("public key %x parsed back from its text as %x, %v; want the same key", pub, again, err)
		}
	})
}
