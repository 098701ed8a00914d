package gate

import (
	"github.com/iapmesh/iapmesh/node/resource/public"
	"github.com/iapmesh/iapmesh/policy"
)

// IsPublic reports whether the request would also have been allowed for every anonymous client. The checker
// must belong to the request's view. IsPublic records nothing.
func (p *Permit) IsPublic(checker *public.Checker) bool {
	r := p.request
	if checker.Never(r.Route) || r.Unless != (policy.Operation{}) {
		return false
	}

	decodings, err := r.decodings(r.Route)
	if err != nil {
		return false
	}
	age, known := p.gate.cfg.Age()
	if !known {
		age = -1
	}

	q := policy.Request{Method: r.Method, Host: r.Host, Operation: r.Op, Region: p.gate.cfg.Region,
		Now: p.gate.cfg.Now(), KeyringAge: age}
	paths := r.paths()
	for i, path := range append(paths[:], decodings...) {
		q.Path = path
		if (i == 0 || path != "") && !checker.Allows(r.Route, q, r.View.Keyring.Regions) {
			return false
		}
	}
	return true
}
