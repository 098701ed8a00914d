package configpages

import (
	"context"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/rpc"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/console/internal/web/webtest"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/directory"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// emptyLeader has no configuration and one user. It counts the requests for users.
type emptyLeader struct {
	grpc.ClientConnInterface
	downloads int
}

func (l *emptyLeader) CallConn(ctx context.Context, f rpc.Func) error { return f(ctx, l) }

func (l *emptyLeader) Invoke(_ context.Context, _ string, _, reply any, _ ...grpc.CallOption) error {
	if resp, ok := reply.(*iapmeshv1.ListAccessResponse); ok {
		l.downloads++
		resp.Users = []*iapmeshv1.AccessUser{{Subject: "okta/ana"}}
	}
	return nil
}

type twoSignIns struct{ web.SignIns }

func (twoSignIns) Directory(context.Context) (*directory.Users, error) {
	return directory.UsersOf([]*iapmeshv1.SignIn{{Identity: &iapmeshv1.UserIdentity{Subject: "okta/ana"}},
		{Identity: &iapmeshv1.UserIdentity{Subject: "okta/bob"}}}), nil
}

func TestPreviewReadsLocalUsersUnlessNodeIsCutOff(t *testing.T) {
	t.Parallel()
	docs, err := resource.Parse("menu.yaml",
		[]byte("{kind: Route, name: menu, hosts: [menu.example.com], answer: {status: 200}, allow: [{anyone: true}]}"))
	must.Do(t, err)
	config, err := resource.Compile(docs, nil)
	must.Do(t, err)
	dryRun := &iapmeshv1.ApplyResponse{ManifestDigest: config.Digest[:],
		Changes: []*iapmeshv1.ResourceChange{{Kind: "Route", Name: "menu", Action: "create", After: docs[0].JSON}}}

	for name, tc := range map[string]struct {
		viewAge   time.Duration
		downloads int
		how       string
	}{
		"current": {0, 0, "for 2 known users"},
		"cut off": {time.Minute, 1, "for 1 known user"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r, leader := webtest.NewRequest("/", nil, nil), new(emptyLeader)
			r.Leader, r.SignIns, r.NeedsLeader = leader, twoSignIns{}, true
			r.ViewAge = func() (time.Duration, bool) { return tc.viewAge, true }

			page, err := preview(r, proposal{bases: map[string][]byte{}}, dryRun)
			must.Do(t, err)
			if how := page.Data.(*changePage).How; leader.downloads != tc.downloads || !strings.Contains(how, tc.how) {
				t.Errorf("downloads = %d and description = %q, want %d and %q", leader.downloads, how, tc.downloads, tc.how)
			}
		})
	}
}
