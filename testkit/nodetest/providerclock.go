package nodetest

import (
	"encoding/json"
	"maps"
	"net/http"
	"net/http/httptest"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
)

// SyncProviderClock makes the identity provider date its ID tokens by the mesh's simulated clock, so that
// users can still sign in after Drift.
func (m *Mesh) SyncProviderClock() {
	t := m.services.transmitter

	t.tokenEndpoint.Store(new(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		response := httptest.NewRecorder()
		t.Handler.ServeHTTP(response, r)

		body, err := m.redateIDToken(response.Body.Bytes())
		if err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}

		maps.Copy(w.Header(), response.Header())
		w.WriteHeader(response.Code)
		_, _ = w.Write(body) // fails only if the node has disconnected
	})))
}

// redateIDToken moves the times of the ID token in a token response, if it has one, to the mesh's clock.
func (m *Mesh) redateIDToken(body []byte) ([]byte, error) {
	var response map[string]any
	if err := json.Unmarshal(body, &response); err != nil {
		return nil, err
	}
	raw, ok := response["id_token"].(string)
	if !ok {
		return body, nil
	}

	token, err := jwt.ParseSigned(raw, []jose.SignatureAlgorithm{jose.ES256})
	if err != nil {
		return nil, err
	}
	var claims map[string]any
	if err := token.UnsafeClaimsWithoutVerification(&claims); err != nil {
		return nil, err
	}

	ahead := time.Until(m.now()).Round(time.Second)
	for _, name := range []string{"iat", "exp", "auth_time"} {
		if seconds, ok := claims[name].(float64); ok {
			claims[name] = int64(seconds + ahead.Seconds())
		}
	}

	if response["id_token"], err = m.services.provider.SignReport(claims); err != nil {
		return nil, err
	}
	return json.Marshal(response)
}
