package control_test

import (
	"bytes"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/testing/protocmp"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestPastResourcesReturnsEveryEarlierConfiguration(t *testing.T) {
	t.Parallel()
	w := start(t)
	var all []*iapmeshv1.GetResourcesResponse
	var times []time.Time // times[i] is a time at which all[i] was in force

	recordConfig := func(err error) {
		t.Helper()
		must.Do(t, err)
		w.clock.advance(time.Second)
		now, err := w.Resources(t.Context(), "", "")
		must.Do(t, err)
		all, times = append(all, now), append(times, w.clock.now())
		w.clock.advance(time.Second)
	}
	set := func(yaml string) { recordConfig(errOf2(w.Apply(t.Context(), "admin/ana", apply(t, yaml)))) }

	set(zones("inner", "outer"))
	saved := w.saved()
	set(app)
	recordConfig(errOf2(w.Delete(t.Context(), "admin/ana", resource.Ref{Kind: "Route", Name: "app"}))) // returns to the first configuration
	set("kind: Zone\nname: inner\nparents: [outer]\n")
	set(zones("more"))
	_, _, err := w.Restores.Restore(t.Context(), "admin/ana", w.signed(saved)) // returns to the first configuration again
	recordConfig(err)
	w.confirm()
	w.applyConfirmed("admin/ana", apply(t, app+zones("last")))
	recordConfig(nil)

	for i, want := range all {
		got, err := w.PastResources(t.Context(),
			&iapmeshv1.GetResourcesRequest{ManifestDigest: want.ManifestDigest, At: state.Stamp(times[i])})
		must.Do(t, err)
		if d := cmp.Diff(want.Hashes, got.Hashes, protocmp.Transform()); d != "" || len(got.Resources) != len(want.Resources) {
			t.Errorf("past configuration %d has different resources (-want +got):\n%s", i, d)
		}
		from, until := state.Time(got.Manifest.At), state.Time(got.ReplacedAt)
		if from.After(times[i]) || i > 0 && from.Before(times[i-1]) || until.IsZero() != (i == len(all)-1) ||
			i < len(all)-1 && (until.Before(times[i]) || until.After(times[i+1])) {
			t.Errorf("configuration %d was in force at %v, but is reported as in force from %v to %v",
				i, times[i], from, until)
		}
	}

	for want, digest := range map[fault.Kind][]byte{fault.NotFound: bytes.Repeat([]byte{1}, 32), fault.Invalid: {1}} {
		if _, err := w.PastResources(t.Context(), &iapmeshv1.GetResourcesRequest{ManifestDigest: digest}); !fault.Is(err, want) {
			t.Errorf("PastResources with digest %x: got error %v, want %v", digest, err, want)
		}
	}

	past, _, err := w.engine.List(t.Context(), state.PrefixPastManifest)
	must.Do(t, err)
	if size := len(past[1].Key) + len(past[1].Value); size > 200 {
		t.Errorf("the history entry for a change of one resource takes %d bytes, want at most 200", size)
	} else {
		t.Logf("the history entry for a change of one resource takes %d %s", size, "bytes")
	}
}
