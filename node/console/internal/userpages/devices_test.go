package userpages

import (
	"context"
	"iter"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/internal/devicelist"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/directory"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// scannedSessions implements ScanSessions, and panics if ListSessions is called.
type scannedSessions struct {
	web.SignIns
	entries []*directory.Entry
}

func (s scannedSessions) ScanSessions(context.Context) (iter.Seq[*directory.Entry], error) {
	return slices.Values(s.entries), nil
}

func TestDeviceListCountsSessions(t *testing.T) {
	t.Parallel()
	laptop := &iapmeshv1.Device{Authority: "laptops", Id: "C02XK1"}
	users := []string{"okta/ana", "okta/bob"}

	from := scannedSessions{entries: []*directory.Entry{
		{Subject: users[0], Device: laptop}, {Subject: users[1], Device: laptop},
	}}
	known := &knownDevices{Index: devicelist.New()}
	if err := known.addSessions(t.Context(), from); err != nil {
		t.Fatal(err)
	}

	if d := known.Find("laptops/C02XK1"); d == nil || d.Sessions != 2 || !slices.Equal(d.Users, users) {
		t.Errorf("device = %+v, want one session for each of %v", d, users)
	}
}
