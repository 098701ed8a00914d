package control_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/resource"
	v1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const allowSales = "allow: [{groups: [sso/sales]}]"

// duringReview runs f in the middle of each review that loads the known users lazily: an editor's change
// that names a new group, or a deletion that drops one. It fails the test if the review holds the write
// lock.
func (w *editorWorld) duringReview(f func(review int)) (reviews *int) {
	reviews = new(int)
	nested := false
	w.KnownUsers = func(context.Context) ([]identity.Identity, error) {
		if nested {
			return nil, nil
		}
		nested = true
		defer func() { nested = false }()

		ctx, cancel := context.WithTimeout(w.t.Context(), patience)
		defer cancel()
		must.Do(w.t, errOf2(w.Act(ctx, "take the write lock", func(*txn.Tx) error { return nil })))

		*reviews++
		f(*reviews)
		return nil, nil
	}
	return reviews
}

func TestApplyReviewDoesNotHoldWriteLock(t *testing.T) {
	t.Parallel()
	w := startEditor(t)
	reviews := w.duringReview(func(int) {})

	must.Get(w.previews(shopRoute("web", allowSales)))
	must.Get(w.applies(shopRoute("web", allowSales)))
	must.Get(w.Delete(t.Context(), "admin/ana", resource.Ref{Kind: "Route", Name: "shop.web"}))
	if *reviews != 3 {
		t.Errorf("reviews = %d, want 3, one for each call", *reviews)
	}
}

func TestEditorChangeIsReviewedAgainAfterConcurrentChange(t *testing.T) {
	t.Parallel()
	w := startEditor(t)
	reviews := w.duringReview(func(n int) {
		if !w.OwnersWait() {
			w.ownerApplies(shopRoute(fmt.Sprint("owner", n), allowAll))
		}
	})

	must.Get(w.applies(shopRoute("web", allowSales)))
	if routes := len(w.view().Config.Routes); *reviews != control.MaxOvertaken+1 || routes != control.MaxOvertaken+2 {
		t.Errorf("got %d routes after %d reviews, want MaxOvertaken+2 routes and MaxOvertaken+1 reviews", routes, *reviews)
	}
}

func TestCommitDetectsChangesMadeDuringReview(t *testing.T) {
	t.Parallel()
	owner := func(yaml string) func(*editorWorld) { return func(w *editorWorld) { w.ownerApplies(yaml) } }
	join := func(w *editorWorld) {
		proxy := newJoiner(w.t, w.issue(func(r *v1.IssueKeyRequest) { r.RouteSelector = "wiki" }), "px", "eu-west")
		proxy.body.Features = feature.All().Names()
		must.Get(w.Provision.Join(w.t.Context(), proxy.attempt()))
		must.Get(w.Provision.Confirm(w.t.Context(), proxy.id()))
	}

	for says, tc := range map[string]struct {
		change func(*editorWorld)
		want   fault.Kind
	}{
		"does not permit":     {owner(strings.Replace(shopZone, "*.shop", "api.shop", 1)), fault.Denied},
		"somebody changed it": {owner(shopRoute("web", allowAll)), fault.Conflict},
		"already belongs to":  {owner(strings.Replace(shopRoute("web", allowAll), "shop.web", "shop.a", 1)), fault.Invalid},
		"route selector":      {join, fault.Denied},
	} {
		t.Run(says, func(t *testing.T) {
			t.Parallel()
			w := startEditor(t)
			w.duringReview(func(int) { tc.change(w) })

			req := apply(t, shopRoute("web", allowSales))
			req.Base = map[string][]byte{"Route/shop.web": nil}
			wantKind(t, "the editor's change", errOf2(w.send(req)), tc.want, says)
		})
	}
}

func TestReviewStopsWhenCallerCancels(t *testing.T) {
	t.Parallel()
	w := startEditor(t)

	// The second check of the session immediately precedes the analysis of the rules, so the test cancels
	// there.
	var leave context.CancelFunc
	w.onAuthorize = func() {
		if leave != nil {
			leave()
		}
	}
	leaving := func(ctx context.Context, req *v1.ApplyRequest) (*v1.ApplyResponse, error) {
		ctx, leave = context.WithCancel(ctx)
		defer leave()
		return w.api.Apply(ctx, req)
	}

	// A review that ran to its end would refuse this rule.
	req := apply(t, shopRoute("web", "path: /a, deny: [{anyone: true, paths: [/b/]}]"))
	for _, req.DryRun = range []bool{true, false} {
		if _, err := asEditor(w, v1.ConfigService_Apply_FullMethodName, leaving, req); !errors.Is(err, context.Canceled) {
			t.Errorf("dry run = %v: got error %v, want context.Canceled", req.DryRun, err)
		}
	}
	wantKind(t, "a caller who waits", errOf2(w.send(req)), fault.Invalid, "matches no request")

	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if findings, unchecked := w.Review(ctx, w.view()); len(findings) > 0 || len(unchecked) != 1 {
		t.Errorf("canceled doctor review: findings %q, unchecked %q; want no findings and one unchecked item",
			findings, unchecked)
	}
}

func TestRevocationPreviewsDoNotTakeWriteLock(t *testing.T) {
	t.Parallel()
	w := start(t)
	key := w.issue(nil)
	node := w.joined(key, "web-1", "eu-west")
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()

	must.Do(t, errOf2(w.Act(ctx, "hold the write lock", func(*txn.Tx) error {
		_, _, err := w.Provision.PreviewKeyRevocation(ctx, "admin/ana",
			&v1.RevokeKeyRequest{Key: key.ID(), Cascade: v1.Cascade_CASCADE_KILL})
		if err != nil {
			return err
		}
		return errOf2(w.Provision.PreviewNodeRevocation(ctx, &v1.PreviewNodeRevocationRequest{Node: node.id()}))
	})))
}
