package userpages

import (
	"context"
	"iter"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/internal/devicelist"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/internal/signin/directory"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// pagedSessions implements only the released interface, which lists sessions page by page.
type pagedSessions struct {
	web.SignIns
	byToken map[string]*iapmeshv1.ListSessionsResponse
}

func (s pagedSessions) ListSessions(
	_ context.Context, req *iapmeshv1.ListSessionsRequest,
) (*iapmeshv1.ListSessionsResponse, error) {
	return s.byToken[req.PageToken], nil
}

// scannedSessions implements ScanSessions, and panics if ListSessions is called.
type scannedSessions struct {
	web.SignIns
	entries []*directory.Entry
}

func (s scannedSessions) ScanSessions(context.Context) (iter.Seq[*directory.Entry], error) {
	return slices.Values(s.entries), nil
}

func TestDeviceListCountsSessionsFromScanOrPaginatedAPI(t *testing.T) {
	t.Parallel()
	laptop := &iapmeshv1.Device{Authority: "laptops", Id: "C02XK1"}
	users := []string{"okta/ana", "okta/bob"}

	for name, from := range map[string]web.SignIns{
		"scan": scannedSessions{entries: []*directory.Entry{
			{Subject: users[0], Device: laptop}, {Subject: users[1], Device: laptop},
		}},
		"pages": pagedSessions{byToken: map[string]*iapmeshv1.ListSessionsResponse{
			"":     {Sessions: []*iapmeshv1.SessionStatus{{Subject: users[0], Device: laptop}}, NextPageToken: "next"},
			"next": {Sessions: []*iapmeshv1.SessionStatus{{Subject: users[1], Device: laptop}}},
		}},
	} {
		known := &knownDevices{Index: devicelist.New()}
		if err := known.addSessions(t.Context(), from); err != nil {
			t.Fatal(err)
		}

		if d := known.Find("laptops/C02XK1"); d == nil || d.Sessions != 2 || !slices.Equal(d.Users, users) {
			t.Errorf("%s: device = %+v, want one session for each of %v", name, d, users)
		}
	}
}
