package mysqlwire_test

import (
	"reflect"
	"testing"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysqlwire"
)

// A parsed login must parse identically after it is re-encoded and forwarded. Otherwise the server could
// see a different account.
func FuzzLogin(f *testing.F) {
	f.Add((&mysqlwire.Login{Capabilities: mysqlwire.Understood, User: "a", Proof: make([]byte, 300), Database: "b",
		Method: "c", Attributes: []mysqlwire.Attribute{{Name: "d", Value: "e"}}}).Payload())
	f.Add((&mysqlwire.Login{Capabilities: mysqlwire.Protocol41 | mysqlwire.SecureLogin, User: "a"}).Payload())
	f.Fuzz(func(t *testing.T, payload []byte) {
		first, err := mysqlwire.ParseLogin(payload[:min(len(payload), mysqlwire.MaxLogin)], mysqlwire.Understood)
		if err != nil {
			return
		}
		if again, err := mysqlwire.ParseLogin(first.Payload(), mysqlwire.Understood); !reflect.DeepEqual(first, again) {
			t.Errorf("login %+v became %+v after re-encoding (error: %v), want it unchanged", first, again, err)
		}
	})
}

func FuzzGreeting(f *testing.F) {
	f.Add((&mysqlwire.Greeting{Version: "9.6.0", Connection: 7, Nonce: mysqlwire.NewNonce(), Collation: 45, Status: 2,
		Capabilities: mysqlwire.Understood, Method: mysqlwire.CachingSHA2}).Payload())
	f.Add(mysqlwire.AccessDenied.With("no").Payload())
	f.Fuzz(func(t *testing.T, payload []byte) {
		first, err := mysqlwire.ParseGreeting(payload)
		if err != nil {
			return
		}
		if again, err := mysqlwire.ParseGreeting(first.Payload()); !reflect.DeepEqual(first, again) {
			t.Errorf("greeting %+v became %+v after re-encoding (error: %v), want it unchanged", first, again, err)
		}
	})
}
