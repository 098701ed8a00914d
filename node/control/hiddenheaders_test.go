package control_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource/headersecret"
	"github.com/iapmesh/iapmesh/node/state"
	v1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// routeWithToken returns a route that sends the token, which an owner has accepted.
func routeWithToken(token string) string {
	return outsideRoute(fmt.Sprintf("%s, tags: {accept: literal_secret}, request_headers: {X-Token: %q}",
		allowAll, token))
}

func TestOnlyOwnersSeeCredentialInRequestHeaders(t *testing.T) {
	t.Parallel()
	w := startEditor(t)
	first := w.ownerApplies(routeWithToken("s3cr3t-1"))
	last := w.ownerApplies(routeWithToken("s3cr3t-2"))

	for _, role := range []string{"viewers", "owners"} {
		w.ownerApplies(settingsWith(role))
		for name, resp := range map[string]fmt.Stringer{
			"current": w.reads(&v1.GetResourcesRequest{}),
			"past":    w.reads(&v1.GetResourcesRequest{ManifestDigest: first.Digest[:]}),
			"history": must.Get(asEditor(w, v1.ConfigHistoryService_GetConfigChange_FullMethodName,
				w.history.GetConfigChange, &v1.GetConfigChangeRequest{Revision: state.RevisionProto(last.Revision)})),
			"dry run of a removal":       must.Get(w.previews(outsideRoute(allowAll))),
			"dry run of the placeholder": must.Get(w.previews(routeWithToken(headersecret.Placeholder))),
		} {
			got := resp.String()
			if !strings.Contains(got, "X-Token") || strings.Contains(got, "s3cr3t") != (role == "owners") {
				t.Errorf("%s, %s: want the header's name, and its value only for owners, got %s", role, name, got)
			}
		}
	}
}

func TestPlaceholderStandsForStoredCredential(t *testing.T) {
	t.Parallel()
	w := startEditor(t)
	w.ownerApplies(settingsWith("viewers"), routeWithToken("s3cr3t"))

	for token, want := range map[string]string{
		"s3cr3t": "unchanged", headersecret.Placeholder: "unchanged", "0th3r": "update",
	} {
		ch := must.Get(w.previews(routeWithToken(token))).Changes[0]
		if ch.Action != want || (string(ch.Before) == string(ch.After)) != (want == "unchanged") {
			t.Errorf("a viewer's dry run with %q = %v, want %s", token, ch, want)
		}
	}

	exported := routeWithToken(headersecret.Placeholder)
	name := w.ownerApplies(strings.Replace(exported, "tags:", "title: Edited, tags:", 1)).Changes[0].Name
	route := w.view().Config.Route(name)
	if route.Title != "Edited" || route.RequestHeaders["X-Token"] != "s3cr3t" {
		t.Errorf("after an owner applied the edited export: route = %+v, want the new title and the token", route)
	}

	for what, text := range map[string]string{
		"another header":   strings.Replace(exported, "X-Token", "X-Key", 1),
		"another route":    strings.Replace(exported, "name: "+name, "name: copy", 1),
		"part of a value":  routeWithToken("Bearer " + headersecret.Placeholder),
		"an earlier value": routeWithToken(headersecret.OtherPlaceholder),
	} {
		wantKind(t, what, errOf2(w.Apply(t.Context(), "admin/ana", apply(t, text))), fault.Invalid, "placeholder")
	}
}
