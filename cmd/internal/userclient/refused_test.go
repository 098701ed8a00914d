package userclient_test

import (
	"net/http"
	"net/url"
	"testing"

	"github.com/iapmesh/iapmesh/cmd/internal/userclient"
	"github.com/iapmesh/iapmesh/internal/fault"
)

func TestListenForCodeReturnsDeniedWhenSignInIsRefused(t *testing.T) {
	t.Parallel()

	_, err := userclient.ListenForCode(t.Context(), func(query url.Values) {
		for state, want := range map[string]int{"wrong": http.StatusBadRequest, query.Get("state"): http.StatusOK} {
			resp, err := http.Get("http://127.0.0.1:" + query.Get("port") + "/?error=access_denied&state=" + state)
			if err != nil {
				t.Fatal(err)
			}
			resp.Body.Close()
			if resp.StatusCode != want {
				t.Fatalf("callback with state %s: status %s, want %d", state, resp.Status, want)
			}
		}
	})
	if !fault.Is(err, fault.Denied) {
		t.Errorf("ListenForCode: got error %v, want Denied", err)
	}
}
