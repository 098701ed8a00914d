package signins

import (
	"encoding/base64"
	"testing"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

type fixedSecret struct{}

func (fixedSecret) Open(*keyring.Snapshot, string, string) ([]byte, error) {
	return []byte("0123456789abcdef0123456789abcdef"), nil
}

func TestSignInSealedByRelease02CanBeOpened(t *testing.T) {
	t.Parallel()
	const sealed = "L9F4jOrPJmJ-m2_mANJxaZUo5q7YDjP2l70H98UREmcdBI77EA" // in the format of release 0.2
	view := &state.View{Keyring: &keyring.Snapshot{}}
	raw, _ := base64.RawURLEncoding.DecodeString(sealed)
	box, err := (&SignIns{cfg: Config{Secrets: fixedSecret{}}}).box(view, "s-1")
	if err != nil {
		t.Fatal(err)
	}

	if plain, err := box.Open(nil, nil, raw, nil); err != nil || string(plain) != "a sign-in" {
		t.Errorf("Open = %q, error %v; want \"a sign-in\"", plain, err)
	}
}
