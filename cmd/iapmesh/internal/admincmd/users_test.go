package admincmd

import (
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/internal/devicelist"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestDevicesAreDerivedFromSignInsAndBlocks(t *testing.T) {
	t.Parallel()
	earlier, later := time.Unix(1000, 0), time.Unix(2000, 0)
	laptop := func(id, serial string) *iapmeshv1.Device {
		return &iapmeshv1.Device{Authority: "laptops", Id: id, Serial: serial}
	}

	got := indexDevices([]*iapmeshv1.SessionStatus{
		{Email: "ana@example.com", Device: laptop("A", "02"), SignedInAt: timestamppb.New(later)},
		{Subject: "okta/bob", Device: laptop("a", "01"), SignedInAt: timestamppb.New(earlier)},
		{Subject: "okta/unmanaged"},
	}, []*iapmeshv1.AccessUser{
		{Email: "ana@example.com", Device: laptop("A", "02"), SignedInAt: timestamppb.New(later)},
		{Subject: "okta/eve", Device: laptop("B", "03"), SignedInAt: timestamppb.New(earlier)},
	}, []*iapmeshv1.Revocation{
		{Kind: deviceRevocation, Value: "laptops/b"},
		{Kind: userRevocation, Value: "laptops/a"},
	})

	want := []*devicelist.Device{
		{Name: "laptops/A", Users: []string{"ana@example.com", "okta/bob"}, Sessions: 2,
			SignedInAt: later, Serial: "02"},
		{Name: "laptops/B", Users: []string{"okta/eve"}, Blocked: true, SignedInAt: earlier, Serial: "03"},
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("indexDevices (-want +got):\n%s", diff)
	}
}
