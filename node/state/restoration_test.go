package state_test

import (
	"errors"
	"reflect"
	"slices"
	"strconv"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestRestorationRoundTripsThroughProtobuf(t *testing.T) {
	t.Parallel()
	r := filled[keyring.Restoration](t)
	r.List.Admins = nil // the current administrators, which are never stored
	sameRecord(t, "restoration",
		state.RestorationOf(unmarshal(t, state.PutRestoration(r), &iapmeshv1.Restoration{})), r)
}

// A restoration record that cannot be understood keeps the mesh closed. Only an operator's confirmation
// opens it.
func TestMeshRefusesAccessUntilRestoreIsConfirmed(t *testing.T) {
	t.Parallel()
	source := newTestSource(t)
	v := source.send(true, state.PutMesh(mesh))
	if v.Keyring.Closed() != nil {
		t.Fatal("the mesh is closed without a restoration record, want it open")
	}

	for _, value := range [][]byte{{0xff}, {},
		state.PutRestoration(&keyring.Restoration{Phase: "a later version's"}).Value, state.PutRestoration(
			&keyring.Restoration{Phase: keyring.RestorationRunning}).Value} {
		if v = source.send(false, store.Entry{Key: state.PathRestoration, Value: value}); !fault.Is(v.Keyring.Closed(),
			fault.Unavailable) || !v.Keyring.Fenced(revision.Revision{Epoch: 99, Index: 99}) {
			t.Errorf("restoration record %x leaves the mesh open or sessions unfenced, want it closed and fenced", value)
		}
	}

	if v = source.send(false, state.PutRestoration(&keyring.Restoration{Phase: keyring.RestorationConfirmed,
		SessionsFrom: revision.Revision{Epoch: 2}})); v.Keyring.Closed() != nil ||
		!v.Keyring.Fenced(revision.Revision{Epoch: 1, Index: 9}) {
		t.Error("after the confirmation, the mesh is closed or old sessions are not fenced; want it open and fenced")
	}
}

// Once a restore has been proved to a node, its views from before the restore stay closed until it follows
// the restored state.
func TestAnnouncedRestoreMakesPreRestoreViewsRefuseAccess(t *testing.T) {
	t.Parallel()
	shown := 0
	source := newTestSource(t, func(*state.View) { shown++ })
	source.send(true, state.PutMesh(mesh))

	r := &keyring.Restoration{Statement: keyring.RestorationStatement{NewEpoch: 2},
		Phase: keyring.RestorationAwaiting, SessionsFrom: revision.Revision{Epoch: 2}}
	source.source.Announce(r)
	source.source.Announce(&keyring.Restoration{Statement: keyring.RestorationStatement{NewEpoch: 1},
		Phase: keyring.RestorationConfirmed})
	if v := source.source.Load(); v.Keyring.Closed() == nil || shown != 2 {
		t.Errorf("after the announcement, %d views were published; want 2, with the current view closed", shown)
	}

	if v := source.send(false, state.PutNode(node(1, "eu"))); v.Keyring.Closed() == nil || len(v.Keyring.Nodes) != 1 {
		t.Error("a later view from before the restore is open or lacks its node, want it closed and up to date")
	}

	at := store.Revision{Epoch: 2, Index: 1}
	source.store <- store.Change{Revision: at, Reset: true, Entries: []store.Entry{state.PutMesh(mesh),
		state.PutRestoration(&keyring.Restoration{Phase: keyring.RestorationConfirmed,
			SessionsFrom: revision.Revision{Epoch: 2}})}}
	v, err := source.source.WaitRevision(t.Context(), at)
	if err != nil || v.Keyring.Closed() != nil || !v.Keyring.Fenced(revision.Revision{Epoch: 1, Index: 99}) {
		t.Errorf("confirmed restored state: WaitRevision error %v, Closed %v; want an open view that fences old sessions",
			err, v.Keyring.Closed())
	}
}

// Every record of a snapshot is sent once and in order, in messages of at most 1 MiB. A larger record gets
// its own message.
func TestSendEntriesSplitsSnapshotIntoMessages(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		sizes []int // the sizes of the values, in KiB
		parts []int // the expected number of records in each message
	}{
		"none":           {nil, nil},
		"a few":          {[]int{1, 2, 3}, []int{3}},
		"over the limit": {[]int{400, 400, 400, 400}, []int{2, 2}},
		"a large one":    {[]int{1, 1500, 1}, []int{1, 1, 1}},
	} {
		var in, out []store.Entry
		for i, kib := range c.sizes {
			in = append(in, store.Entry{Key: strconv.Itoa(i), Value: make([]byte, kib<<10),
				Revision: revision.Revision{Epoch: 1, Index: uint64(i)}})
		}

		var parts []int
		err := state.SendEntries(in, func(p *iapmeshv1.SnapshotEntries) error {
			parts = append(parts, len(p.Entries))
			for _, e := range p.Entries {
				out = append(out, store.Entry{Key: e.Key, Value: e.Value, Revision: state.RevisionOf(e.Revision)})
			}
			return nil
		})

		if err != nil || !slices.Equal(parts, c.parts) {
			t.Errorf("%s: records per message = %v, want %v and no error; got error %v", name, parts, c.parts, err)
		}
		if !reflect.DeepEqual(in, out) {
			t.Errorf("%s: the records sent differ from the input", name)
		}
	}

	broken := errors.New("broken")
	if err := state.SendEntries([]store.Entry{{Key: "a"}},
		func(*iapmeshv1.SnapshotEntries) error { return broken }); !errors.Is(err, broken) {
		t.Errorf("SendEntries with a failing stream: got error %v, want the stream's error", err)
	}
}
