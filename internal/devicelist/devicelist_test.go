package devicelist_test

import (
	"slices"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/devicelist"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestBlockByFormattedSerialMatchesOnlyDevicesIdentifiedBySerial(t *testing.T) {
	t.Parallel()
	for serial, want := range map[string]bool{"46c9": true, "77": false} {
		x := devicelist.New()
		x.AddSignIn(devicelist.SignIn{Device: &iapmeshv1.Device{Authority: "laptops", Id: "46c9", Serial: serial},
			Subject: "ana", At: time.Unix(1, 0)})
		d := x.Sorted()[0]

		x.AddBlock("laptops/46:c9")
		if d.Blocked != want {
			t.Errorf("serial %s: blocked is %t, want %t", serial, d.Blocked, want)
		}
	}
}

func TestUsedByFindsDevicesBySubjectOrEmail(t *testing.T) {
	t.Parallel()
	x := devicelist.New()
	x.AddSessions([]*iapmeshv1.SessionStatus{
		{Subject: "okta/1", Email: "ana@example.com", Device: &iapmeshv1.Device{Authority: "laptops", Id: "A"}},
		{Subject: "okta/2"},
	})

	for user, want := range map[string]bool{"okta/1": true, "Ana@example.com": true, "okta/2": false} {
		if got := slices.Contains(x.UsedBy(user), x.Find("laptops/A")); got != want {
			t.Errorf("UsedBy(%s) contains the device = %t, want %v", user, got, want)
		}
	}
}

func TestSharedDeviceListsEachUserOnce(t *testing.T) {
	t.Parallel()
	x, kiosk := devicelist.New(), &iapmeshv1.Device{Authority: "laptops", Id: "kiosk"}
	sessions := []*iapmeshv1.SessionStatus{
		{Subject: "okta/1", Email: "ana@example.com", Device: kiosk},
		{Subject: "entra/1", Email: "ana@example.com", Device: kiosk},
		{Subject: "okta/2", Device: kiosk},
	}
	x.AddSessions(slices.Repeat(sessions, 2))

	d := x.Find("laptops/KIOSK")
	if !slices.Equal(d.Users, []string{"ana@example.com", "okta/2"}) || d.Sessions != 6 {
		t.Errorf("device = %+v, want the users ana@example.com and okta/2, and 6 sessions", d)
	}
	for _, s := range sessions {
		if !slices.Contains(x.UsedBy(s.Subject), d) {
			t.Errorf("UsedBy(%s) lacks the device", s.Subject)
		}
	}
}
