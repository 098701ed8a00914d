package backup_test

import (
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/restore/backup"
	"github.com/iapmesh/iapmesh/node/control/restore/snapshotfile"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// recordingStream is a fake restore stream that records the requests that are sent.
type recordingStream struct {
	grpc.ClientStreamingClient[iapmeshv1.RestoreRequest, iapmeshv1.RestoreResponse]
	parts []*iapmeshv1.RestoreRequest
}

func (s *recordingStream) Send(r *iapmeshv1.RestoreRequest) error {
	s.parts = append(s.parts, r)
	return nil
}

// A dry run must send neither a key nor any secret that a key decrypts, because its files may be kept.
func TestDryRunSendsNoKeysOrSecrets(t *testing.T) {
	t.Parallel()
	snapshot := &snapshotfile.Snapshot{
		Header: snapshotfile.Header{Mesh: "m-1", OpeningKey: []byte("the private key"),
			Groups: []snapshotfile.AudienceWrap{{Name: "control", Wrapped: []byte("wrapped")}}},
		Entries: []snapshotfile.Entry{{Key: "recipient-group/control"}, {Key: "node/n-1"},
			{Key: "secret/control/ca-1"}},
	}

	for _, dry := range []bool{true, false} {
		var s recordingStream
		r := backup.Restoring{Snapshot: snapshot, Statement: &keyring.RestorationStatement{DryRun: dry}}
		if err := backup.Send(&r, &s); err != nil {
			t.Fatal(err)
		}

		begin := s.parts[0].GetBegin()
		var keys []string
		for _, part := range s.parts {
			for _, e := range part.GetEntries().GetEntries() {
				keys = append(keys, e.Key)
			}
		}

		if begin.Statement.DryRun != dry || (len(begin.OpeningKey) == 0) != dry ||
			(len(begin.Header.RecipientGroups) == 0) != dry ||
			strings.Contains(strings.Join(keys, " "), "secret/") == dry {
			t.Errorf("dry run %t: sent %v and the records %v; want the opening key, recipient groups and secrets sent only in a real run",
				dry, begin, keys)
		}
		if n := s.parts[len(s.parts)-1].GetEnd().GetTrailer().GetCount(); int(n) != len(keys) {
			t.Errorf("dry run %t: record count in the trailer = %d, want %d", dry, n, len(keys))
		}
	}
}
