// Package samltest provides one SAML key for all tests in a process, because generating an RSA key takes
// longer than most tests.
package samltest

import (
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/node/signin/saml"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// Secret is the name under which an administrator sets the mesh's SAML key.
const Secret = "saml"

var key = sync.OnceValue(func() []byte { return must.Get(saml.NewKey(time.Now())) })

// Key returns the SAML key and its certificate, as PEM. If a test sets this secret before adding a SAML
// provider, the leader does not generate a key.
func Key() []byte { return key() }
