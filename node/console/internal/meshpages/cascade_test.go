package meshpages

import (
	"context"
	"errors"
	"net/http"
	"net/url"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/rpc"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/console/internal/web/webtest"
	"github.com/iapmesh/iapmesh/node/state"
)

// stalledMesh is a fake whose leader calls time out and whose view never changes.
type stalledMesh struct{ view *state.View }

func (stalledMesh) CallConn(context.Context, rpc.Func) error {
	return fault.New(fault.Unavailable, "timed out")
}

func (m stalledMesh) Load() *state.View { return m.view }

func (m stalledMesh) WaitRevision(context.Context, revision.Revision) (*state.View, error) {
	return m.view, nil
}

func TestKeyRevocationTimeoutReportsWhetherCascadeHasBegun(t *testing.T) {
	t.Parallel()
	for cascade, begun := range map[keyring.Cascade]bool{"": false, keyring.CascadeKeep: false,
		keyring.CascadeKill: true} {
		r := webtest.NewRequest("/keys/k/revoke", nil, nil)
		r.Method, r.PostForm = http.MethodPost, url.Values{"do": {"revoke"}}
		r.SetPathValue("key", "k")
		r.View.Keyring.Keys = map[string]*keyring.Key{"k": {ID: "k", Cascade: cascade}}
		r.Leader, r.Views = stalledMesh{}, stalledMesh{r.View}

		_, err := revokeKey(r)
		if !fault.Is(err, fault.Unavailable) || errors.As(err, new(web.PartialError)) != begun {
			t.Errorf("with the stored cascade %q: error = %#v, want Unavailable, marked as partial = %v", cascade, err, begun)
		}
	}
}
