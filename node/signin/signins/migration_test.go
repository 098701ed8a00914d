package signins_test

import (
	"bytes"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestSignInRecordsAreReadOnlyAfterMigrationExport(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.providerLatency = time.Second
		id, secret := c.signIn(ana, true)
		if _, err := c.currentLeader().Export(t.Context()); !fault.Is(err, fault.Conflict) {
			t.Errorf("Export without a store migration: got error %v, want Conflict", err)
		}

		time.Sleep(40 * time.Minute)
		go func() { _, _ = c.currentLeader().Renew(t.Context(), id, host, secret) }() // only the refresh token that it stores matters
		synctest.Wait()
		c.view.Keyring.Mesh.EngineEpoch = 2
		records, err := c.currentLeader().Export(t.Context())
		if err != nil {
			t.Fatal(err)
		}

		time.Sleep(40 * time.Minute)
		if got, err := c.currentLeader().Renew(t.Context(), id, host, secret); err != nil || !got.Unchecked || c.calls != 1 {
			t.Errorf("Renew after the export = %v, error %v, %d calls to the provider; want an unchecked renewal and still 1 call",
				got, err, c.calls)
		}
		if err := c.currentLeader().Keep(t.Context(), c.proxy, &iapmeshv1.SignIn{}); !fault.Is(err, fault.Unavailable) {
			t.Errorf("Keep after the export: got error %v, want Unavailable until the other engine takes over", err)
		}

		same := 0
		for e, err := range records {
			if err == nil && bytes.Equal(e.Value, c.records[e.Key]) {
				same++
			}
		}
		if same != 2 || len(c.records) != 2 {
			t.Errorf("%d of %d stored records equal their exported value, want 2 of 2", same, len(c.records))
		}
	})
}
