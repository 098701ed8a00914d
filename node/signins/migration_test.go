package signins_test

import (
	"bytes"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestNothingChangesAfterAnExport(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.takes = time.Second
		id, secret := c.signIn(ana, true)
		if _, err := c.present().Export(t.Context()); !fault.Is(err, fault.Conflict) {
			t.Errorf("while the mesh does not move: %v", err)
		}

		time.Sleep(40 * time.Minute)
		go func() { _, _ = c.present().Renew(t.Context(), id, host, secret) }() // only the refresh token that it stores matters
		synctest.Wait()
		c.view.Keyring.Mesh.EngineEpoch = 2
		records, err := c.present().Export(t.Context())
		if err != nil {
			t.Fatal(err)
		}

		time.Sleep(40 * time.Minute)
		if got, err := c.present().Renew(t.Context(), id, host, secret); err != nil || !got.Unchecked || c.calls != 1 {
			t.Errorf("a renewal: %v, %v; %d calls of the provider", got, err, c.calls)
		}
		if err := c.present().Keep(t.Context(), c.proxy, &iapmeshv1.SignIn{}); !fault.Is(err, fault.Unavailable) {
			t.Errorf("a new sign-in must wait for the other engine: %v", err)
		}

		same := 0
		for e, err := range records {
			if err == nil && bytes.Equal(e.Value, c.records[e.Key]) {
				same++
			}
		}
		if same != 2 || len(c.records) != 2 {
			t.Errorf("%d of %d records were exported as they are now", same, len(c.records))
		}
	})
}
