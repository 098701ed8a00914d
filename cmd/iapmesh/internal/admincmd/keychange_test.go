package admincmd

import (
	"fmt"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli/clitest"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestRevokeKeyOutputListsEveryKeyAndDifferingCascadeModes(t *testing.T) {
	t.Parallel()
	resp := &iapmeshv1.RevokeKeyResponse{}
	for i := range 8 {
		resp.Keys = append(resp.Keys, &iapmeshv1.ProvisioningKey{
			Id: fmt.Sprint("k", i), Name: "fleet", Cascade: iapmeshv1.Cascade_CASCADE_KEEP})
	}
	resp.Key = resp.Keys[0]
	resp.Keys[3].Cascade = iapmeshv1.Cascade_CASCADE_KILL

	const want = `revoked 8 keys named fleet, cascade keep: 0 nodes change
├─ keys k0, k1, k2, k4, k5
├─ keys k6, k7
├─ key k3: cascade kill
└─ nothing else changes
`
	if diff := cmp.Diff(want, clitest.Render(t, revokedChainTree("revoked", resp).draw)); diff != "" {
		t.Errorf("output (-want +got):\n%s", diff)
	}
}
