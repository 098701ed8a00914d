package devicelist_test

import (
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity/devicelist"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestPrintedSerialBlocksOnlyDevicesIdentifiedBySerial(t *testing.T) {
	t.Parallel()
	for serial, want := range map[string]bool{"46c9": true, "77": false} {
		x := devicelist.New()
		d := x.AddSignIn(&iapmeshv1.Device{Authority: "laptops", Id: "46c9", Serial: serial}, "ana", time.Unix(1, 0))

		x.AddBlock("laptops/46:c9")
		if d.Blocked != want {
			t.Errorf("serial %s: blocked is %t, want %t", serial, d.Blocked, want)
		}
	}
}
