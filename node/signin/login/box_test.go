package login_test

import (
	"strconv"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/signin/login"
)

func FuzzSealed(f *testing.F) {
	for i, s := range []string{"", "AAAA", strings.Repeat("A", 200), "=", "-_", strings.Repeat("x", 70000)} {
		f.Add(strconv.Itoa(i), s)
	}
	mesh := newTestMesh(f)
	f.Fuzz(func(t *testing.T, context, text string) {
		if opened, err := mesh.regions["eu"].login.OpenAll(mesh.views.Load(), context, text); err != nil || opened {
			t.Errorf("OpenAll(%q) decrypted the text or failed (error %v), want arbitrary text rejected without an error",
				text, err)
		}
	})
}

func FuzzUnpack(f *testing.F) {
	packed, err := login.Pack("a.b.c")
	if err != nil {
		f.Fatal(err)
	}
	f.Add(packed)
	f.Add([]byte{})

	f.Fuzz(func(t *testing.T, packed []byte) {
		token, err := login.Unpack(packed)
		if err != nil {
			return
		}

		again, err := login.Pack(token)
		if err != nil {
			t.Fatal(err)
		}
		if back, err := login.Unpack(again); err != nil || back != token {
			t.Errorf("Pack and Unpack turned %q into %q (error %v), want it unchanged", token, back, err)
		}
	})
}
