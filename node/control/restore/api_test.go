package restore

import (
	"io"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/node/control/restore/snapshotfile"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// fakeRestoreStream decodes each of its parts as a request, and returns an error for a part that is not a
// valid message.
type fakeRestoreStream struct {
	grpc.ClientStreamingServer[iapmeshv1.RestoreRequest, iapmeshv1.RestoreResponse]
	parts [][]byte
}

func (s *fakeRestoreStream) Recv() (*iapmeshv1.RestoreRequest, error) {
	if len(s.parts) == 0 {
		return nil, io.EOF
	}
	m := &iapmeshv1.RestoreRequest{}
	err := proto.Unmarshal(s.parts[0], m)
	s.parts = s.parts[1:]
	return m, err
}

// A dry run of release 0.1 signs the same statement as a real restore, so ignoring its unknown dry_run
// field would start a restore.
func TestDryRunFromRelease01IsRejected(t *testing.T) {
	t.Parallel()
	begin := &iapmeshv1.RestoreBegin{Statement: &iapmeshv1.RestorationStatement{MeshId: "m-1"}}
	begin.ProtoReflect().SetUnknown([]byte{5 << 3, 1}) // dry_run = 5, true
	part, err := proto.Marshal(&iapmeshv1.RestoreRequest{Part: &iapmeshv1.RestoreRequest_Begin{Begin: begin}})
	if err != nil {
		t.Fatal(err)
	}

	if _, err := receiveSnapshot(&fakeRestoreStream{parts: [][]byte{part}}); err == nil ||
		!strings.Contains(err.Error(), "a field that this node does not recognize") {
		t.Errorf("receiveSnapshot: got error %v, want one about an unrecognized field", err)
	}
}

// FuzzReceiveSnapshot checks that an accepted snapshot has sorted, non-empty keys and respects the size
// limits.
func FuzzReceiveSnapshot(f *testing.F) {
	entries := []store.Entry{{Key: "a", Value: []byte("1"), Revision: store.Revision{Epoch: 1, Index: 2}},
		{Key: "b"}}
	sum := snapshotfile.NewSum()
	list := &iapmeshv1.SnapshotEntries{}
	for _, e := range entries {
		sum.Add(e)
		list.Entries = append(list.Entries, &iapmeshv1.Entry{Key: e.Key, Value: e.Value,
			Revision: &iapmeshv1.Revision{Epoch: e.Revision.Epoch, Index: e.Revision.Index}})
	}
	digest := sum.Digest()

	encode := func(r *iapmeshv1.RestoreRequest) []byte {
		b, err := proto.Marshal(r)
		if err != nil {
			f.Fatal(err)
		}
		return b
	}
	begin := encode(
		&iapmeshv1.RestoreRequest{Part: &iapmeshv1.RestoreRequest_Begin{Begin: &iapmeshv1.RestoreBegin{
			Statement: &iapmeshv1.RestorationStatement{MeshId: "m-1"}, Header: &iapmeshv1.SnapshotHeader{},
			Reported: []*iapmeshv1.Denial{{Kind: "key", Value: "k"}},
		}}})
	middle := encode(&iapmeshv1.RestoreRequest{Part: &iapmeshv1.RestoreRequest_Entries{Entries: list}})
	end := encode(
		&iapmeshv1.RestoreRequest{Part: &iapmeshv1.RestoreRequest_End{End: &iapmeshv1.RestoreEnd{Trailer: &iapmeshv1.SnapshotTrailer{Count: 2, Digest: digest[:]}}}})

	if in, err := receiveSnapshot(&fakeRestoreStream{parts: [][]byte{begin, middle, end}}); err != nil ||
		len(in.Entries) != 2 || in.Statement.Mesh != "m-1" || len(in.Reported) != 1 {
		f.Fatalf("receiveSnapshot of a valid snapshot = %v, %v; want two entries and one denial for mesh m-1", in, err)
	}

	f.Add(begin, middle, end)
	f.Add(begin, end, middle)
	f.Add(middle, begin, end)
	f.Add(begin, middle, middle)
	f.Add([]byte{}, []byte{0xff}, end)
	f.Add(encode(&iapmeshv1.RestoreRequest{Part: &iapmeshv1.RestoreRequest_Begin{}}), middle,
		encode(&iapmeshv1.RestoreRequest{Part: &iapmeshv1.RestoreRequest_End{}}))

	f.Fuzz(func(t *testing.T, first, second, third []byte) {
		in, err := receiveSnapshot(&fakeRestoreStream{parts: [][]byte{first, second, third}})
		if err != nil {
			return
		}
		for i, e := range in.Entries {
			if e.Key == "" || i > 0 && e.Key <= in.Entries[i-1].Key || len(e.Key) > store.MaxKey ||
				len(e.Value) > store.MaxBytes {
				t.Fatalf("accepted record %d (%q), which is empty, out of order or too large", i, e.Key)
			}
		}
	})
}
