package keyring

import (
	"crypto/ed25519"
	"crypto/x509"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
)

func TestQuarantinedNodeExposesOnlyCAsCreatedAtEarlierRevision(t *testing.T) {
	t.Parallel()
	quarantined := time.Unix(1_700_000_000, 0)
	n := &Node{ID: "n-1", Roles: []Role{RoleControl}, State: NodeQuarantined, StateSince: quarantined,
		StateRevision: revision.Revision{Epoch: 1, Index: 10}}

	for index, want := range map[uint64]bool{9: true, 11: false} {
		created, dated := revision.Revision{Epoch: 1, Index: index}, quarantined.Add(time.Hour)
		if got := n.KnowsSSHCA(&SigningKey{Kind: SigningSSH, AnnouncedAt: dated, CreatedRevision: created}); got != want {
			t.Errorf("KnowsSSHCA for a CA created at revision %v = %t, want %v", created, got, want)
		}

		ca := &Authority{State: AuthorityActive, CreatedAt: dated, CreatedRevision: created,
			Certificate: &x509.Certificate{PublicKey: ed25519.PublicKey{1}}}
		s := &Snapshot{Contents: Contents{Nodes: map[string]*Node{n.ID: n}, Authorities: map[string]*Authority{"1": ca}}}
		if got := len(s.unexposedKeys()) == 0; got != want {
			t.Errorf("CA created at revision %v: exposed = %t, want %v", created, got, want)
		}
	}
}
