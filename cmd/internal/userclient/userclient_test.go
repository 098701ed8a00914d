package userclient_test

import (
	"context"
	"errors"
	"net/http"
	"net/url"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cmd/internal/userclient"
)

// Any page that the user has open can send the browser to the callback port. The rest of the flow is tested
// by cmd/iapmesh/testdata/users/login.txtar.
func TestSignInCallbackRejectsInvalidParameters(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()

	_, err := userclient.Client{Timeout: time.Minute}.SignIn(ctx, "billing.example.com", func(address string) {
		defer cancel()
		u, err := url.Parse(address)
		if err != nil || u.Host != "billing.example.com" {
			t.Errorf("sign-in URL = %s (parse error %v), want the host billing.example.com", address, err)
			return
		}

		port, state := u.Query().Get("port"), u.Query().Get("state")
		for name, query := range map[string]url.Values{
			"no state":      {"code": {"c"}, "host": {"auth.example.com"}},
			"another state": {"code": {"c"}, "host": {"auth.example.com"}, "state": {state[1:] + "A"}},
			"no code":       {"host": {"auth.example.com"}, "state": {state}},
			"no host":       {"code": {"c"}, "state": {state}},
			"not a host":    {"code": {"c"}, "state": {state}, "host": {"auth.example.com/path"}},
		} {
			r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://127.0.0.1:"+port+"/?"+query.Encode(),
				nil)
			if err != nil {
				t.Error(err)
				return
			}

			resp, err := http.DefaultClient.Do(r)
			if err != nil {
				t.Error(err)
				return
			}
			resp.Body.Close()
			if resp.StatusCode != http.StatusBadRequest {
				t.Errorf("%s: callback status = %s, want 400", name, resp.Status)
			}
		}
	})

	if !errors.Is(err, context.Canceled) {
		t.Errorf("SignIn: got error %v, want context.Canceled because no callback was valid", err)
	}
}
