package hollow

import (
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/testing/protocmp"

	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func change(reset, more bool, paths ...string) *iapmeshv1.FollowResponse {
	c := &iapmeshv1.Change{Revision: &iapmeshv1.Revision{Epoch: 1, Index: 7}, Reset_: reset, More: more, Scope: "a"}
	for _, path := range paths {
		c.Entries = append(c.Entries, &iapmeshv1.Entry{Key: path, Value: []byte("of " + path), Revision: c.Revision})
	}
	return &iapmeshv1.FollowResponse{Message: &iapmeshv1.FollowResponse_Change{Change: c}}
}

func TestFilterDropsUnneededRecordsAndCountsTraffic(t *testing.T) {
	t.Parallel()
	own, other, ca := state.NodePath("own"), state.NodePath("other"), state.AuthorityPath("1")
	pong := &iapmeshv1.FollowResponse{Message: &iapmeshv1.FollowResponse_Pong{Pong: &iapmeshv1.Pong{Nonce: 3}}}

	for name, c := range map[string]struct {
		sent, want      *iapmeshv1.FollowResponse
		commits, resets int64
	}{
		"a pong":                   {sent: pong, want: pong},
		"a commit for others":      {sent: change(false, false, other), want: change(false, false), commits: 1},
		"a part of a state":        {sent: change(true, true, ca, other), want: change(true, true, ca)},
		"the last part of a state": {sent: change(true, false, other, own), want: change(true, false, own), resets: 1},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f, got := &filter{}, &iapmeshv1.FollowResponse{}
			f.keep(own)
			data, err := f.Marshal(c.sent)
			if err == nil {
				err = f.Unmarshal(data, got)
			}

			if diff := cmp.Diff(c.want, got, protocmp.Transform()); err != nil || diff != "" {
				t.Errorf("filtered message (error: %v) (-want +got):\n%s", err, diff)
			}

			want := [3]int64{0, c.commits, c.resets}
			if c.sent != pong {
				want[0] = int64(proto.Size(c.sent))
			}
			if got := [3]int64{f.bytes.Load(), f.commits.Load(), f.resets.Load()}; got != want {
				t.Errorf("counted bytes, commits and resets = %v, want %v", got, want)
			}
		})
	}
}
