package proxy

import (
	"encoding/base64"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

type fixedSecret struct{}

func (fixedSecret) Open(*keyring.Snapshot, string, string) ([]byte, error) {
	return []byte("0123456789abcdef0123456789abcdef"), nil
}

func TestAffinityCookieInReleasedFormatStillDecrypts(t *testing.T) {
	t.Parallel()
	const sealed = "AHROx1qtWoCaX_lX2h42_bLFgRV5rUV3O2sgoyJ-uRFHj8wVT21E" // in the format of release 0.2
	view := &state.View{Keyring: &keyring.Snapshot{}}
	raw, _ := base64.RawURLEncoding.DecodeString(sealed)
	box := (&Proxy{cfg: Config{Secrets: fixedSecret{}, Now: time.Now}}).affinityCipher(view)
	if plain, err := box.Open(nil, nil, raw, nil); err != nil || string(plain) != "an upstream" {
		t.Errorf("Open = %q, %v, want \"an upstream\"", plain, err)
	}
}
