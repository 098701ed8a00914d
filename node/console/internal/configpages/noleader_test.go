package configpages

import (
	"context"
	"errors"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/rpc"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/console/internal/web/webtest"
)

type silentLeader struct{}

func (silentLeader) CallConn(ctx context.Context, _ rpc.Func) error {
	<-ctx.Done()
	return fault.Wrap(fault.Unavailable, ctx.Err())
}

func TestPreviewFailsEarlyWithoutLeader(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := webtest.NewRequest("/", nil, nil)
		r.Method, r.Leader = http.MethodPost, silentLeader{}
		r.ViewAge = func() (time.Duration, bool) { return time.Minute, true }

		h := &handlers{uploads: make(chan struct{}, 1)}
		route := h.formRoute("/", func(r *web.Request) (*web.Page, error) {
			loadManagers(r) // the first of two calls to the leader
			build := func() (proposal, error) { return proposal{deletes: []string{"Route/wiki"}}, nil }
			return newPage("", "", "", &configPage{Form: &configForm{build: build}}), nil
		})

		start := time.Now()
		_, err := route.Post(r)
		if took := time.Since(start); !errors.Is(err, web.ErrNoPreview) || took != web.QueryTimeout {
			t.Errorf("the preview returned after %s with error %v, want ErrNoPreview after one QueryTimeout", took, err)
		}
	})
}
