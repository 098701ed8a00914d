package login

import (
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

type fixedSecret struct{}

func (fixedSecret) Open(*keyring.Snapshot, string, string) ([]byte, error) {
	return []byte("0123456789abcdef0123456789abcdef"), nil
}

func TestTicketInReleasedFormatStillDecrypts(t *testing.T) {
	t.Parallel()
	const sealed = "w5lYZlUbrwaFnWuvTMGj23bk5psDWgC0d9PfN3yk9X7lRPID" // in the format of release 0.2
	view := &state.View{Keyring: &keyring.Snapshot{}}
	b, err := (&Login{cfg: Config{Secrets: fixedSecret{}, Now: time.Now}}).boxes(view)
	if err != nil {
		t.Fatal(err)
	}
	if plain, err := b.open(sealedTicket, "app.example.com", sealed); err != nil || string(plain) != "a ticket" {
		t.Errorf("open = %q, %v, want \"a ticket\"", plain, err)
	}
}
