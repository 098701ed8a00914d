package admincmd

import (
	"slices"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/types/known/timestamppb"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestRotatedKeyExpiresWithItsGracePeriod(t *testing.T) {
	t.Parallel()
	l := &listing{now: time.Now()}
	soon, later := timestamppb.New(l.now.Add(time.Hour)), timestamppb.New(l.now.Add(24*time.Hour))

	keysListing(l, &iapmeshv1.ListKeysResponse{Keys: []*iapmeshv1.ProvisioningKey{
		{ExpiresAt: soon}, {ExpiresAt: later, GraceUntil: soon}, {ExpiresAt: soon, GraceUntil: later},
	}})

	for i := range 3 {
		if got := l.items[i].cells[slices.Index(l.columns, "EXPIRES")]; got != l.time(soon) {
			t.Errorf("EXPIRES of key %d = %v, want %s", i, got, l.time(soon))
		}
	}
}

func TestSessionListShowsDeviceColumnsOnlyIfNeeded(t *testing.T) {
	t.Parallel()
	list := func(s *iapmeshv1.SessionStatus) *listing {
		l := &listing{nodeNames: func() func(string) string { return func(id string) string { return id } }}
		sessionsListing(l, &iapmeshv1.ListSessionsResponse{Sessions: []*iapmeshv1.SessionStatus{s}, Total: 1})
		return l
	}

	if l := list(&iapmeshv1.SessionStatus{Subject: "okta/ana"}); slices.Contains(l.columns, "DEVICE") {
		t.Errorf("columns without a device = %q, want no DEVICE column", l.columns)
	}

	l := list(&iapmeshv1.SessionStatus{Subject: "okta/ana", Acr: []string{"phr"},
		Device: &iapmeshv1.Device{Authority: "laptops", Id: "C02XK1", Serial: "1f"}})
	got := map[string]any{}
	for i := slices.Index(l.columns, "+ACR"); i < len(l.columns); i++ {
		got[l.columns[i]] = l.items[0].cells[i]
	}
	if diff := cmp.Diff(map[string]any{"+ACR": "phr", "DEVICE": "laptops/C02XK1", "+SERIAL": "1f"}, got); diff != "" {
		t.Errorf("device cells differ (-want +got):\n%s", diff)
	}
	if !slices.Contains(l.items[0].names, "laptops/C02XK1") {
		t.Errorf("lookup names of the session = %q, want them to include laptops/C02XK1", l.items[0].names)
	}
}
