package keyring_test

import (
	"crypto/x509"
	"maps"
	"testing"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
)

func TestNodeCertificatesAreVerifiedAcrossCARotations(t *testing.T) {
	t.Parallel()
	as, other := newAuthorities(t), newAuthorities(t)
	type presented struct {
		chain      []*x509.Certificate
		succession []byte
	}
	latest := func(as *authorities) presented {
		serial := as.order[len(as.order)-1]
		return presented{[]*x509.Certificate{as.leaf(serial), as.known[serial].Certificate}, as.known[serial].Succession}
	}
	next := func() presented {
		as.rotate()
		return latest(as)
	}

	pruned, retired, active := latest(as), next(), next()
	as.take(keyring.PruneAuthority(as.known, as.order[0]))
	delete(as.known, as.order[0])
	view := keyring.NewSnapshot(revision.Revision{},
		keyring.Contents{Mesh: keyring.Mesh{TrustDomain: domain}, Authorities: maps.Clone(as.known)})
	later, last := next(), next()

	for name, tc := range map[string]struct {
		presented
		related, laterNode bool
	}{
		"a pruned CA":                     {pruned, true, false},
		"a retired CA":                    {retired, true, false},
		"the active CA":                   {active, true, true},
		"two rotations later":             {last, true, true},
		"not renewed after a rotation":    {presented{later.chain, last.succession}, true, true},
		"a later CA without a succession": {presented{last.chain, nil}, false, false},
		"another mesh":                    {presented{latest(other).chain, last.succession}, false, false},
		"another mesh, with our root": {
			presented{[]*x509.Certificate{latest(other).chain[0], active.chain[1]}, nil}, false, false},
	} {
		if err := view.VerifyRelatedControlNode(tc.chain, tc.succession, as.at); (err == nil) != tc.related {
			t.Errorf("%s: VerifyRelatedControlNode returned error %v, want success = %v", name, err, tc.related)
		}
		if _, err := view.VerifyLaterNode(tc.chain[0], tc.succession); (err == nil) != tc.laterNode {
			t.Errorf("%s: VerifyLaterNode returned error %v, want success = %v", name, err, tc.laterNode)
		}
	}
}
