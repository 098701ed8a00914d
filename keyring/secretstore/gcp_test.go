//go:build !nocloud

package secretstore_test

import (
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"hash/crc32"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring/secretstore"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const gcpName = "projects/p/secrets/edge"

// gcpSecrets is a fake Google Secret Manager with one secret. It speaks the REST API.
type gcpSecrets struct {
	versions             []string
	refuse               map[string]int // the HTTP status to return, by verb (addVersion or access)
	busy                 int
	returnsWrongValue    bool
	returnsWrongChecksum bool
}

func (g *gcpSecrets) serve(w http.ResponseWriter, _ int, r recordedRequest) {
	w.Header().Set("Content-Type", "application/json")
	refuse := func(code int, status, message string) {
		w.WriteHeader(code)
		_ = json.NewEncoder(w).Encode(map[string]any{"error": map[string]any{"code": code, "message": message,
			"status": status}})
	}

	path, _, _ := strings.Cut(strings.TrimPrefix(r.path, "/v1/"), "?")
	name, verb, _ := strings.Cut(path, ":")
	switch {
	case g.busy > 0:
		g.busy--
		refuse(http.StatusServiceUnavailable, "UNAVAILABLE", "try again")
	case r.header.Get("Authorization") != "Bearer test-token":
		refuse(http.StatusUnauthorized, "UNAUTHENTICATED", "no token")
	case g.refuse[verb] != 0:
		refuse(g.refuse[verb], "REFUSED", "refused: "+r.body)
	case verb == "addVersion" && r.method == http.MethodPost && name == gcpName:
		var req struct {
			Payload struct{ Data, DataCrc32C string }
		}
		err := json.Unmarshal([]byte(r.body), &req)
		data, decodeErr := base64.StdEncoding.DecodeString(req.Payload.Data)
		if err != nil || decodeErr != nil || req.Payload.DataCrc32C != castagnoli(data) {
			refuse(http.StatusBadRequest, "INVALID_ARGUMENT", "damaged")
			return
		}
		g.versions = append(g.versions, string(data))
		_ = json.NewEncoder(w).Encode(map[string]string{"name": fmt.Sprintf("%s/versions/%d",
			gcpName, len(g.versions)), "state": "ENABLED"})
	case verb == "access" && r.method == http.MethodGet && strings.HasPrefix(name, gcpName+"/versions/"):
		n, err := strconv.Atoi(strings.TrimPrefix(name, gcpName+"/versions/"))
		if err != nil {
			n = len(g.versions) // latest
		}
		if n == 0 {
			refuse(http.StatusNotFound, "NOT_FOUND", "no version")
			return
		}
		data := g.versions[n-1]
		if g.returnsWrongValue {
			data = "another"
		}
		sum := castagnoli([]byte(data))
		if g.returnsWrongChecksum {
			sum = "1"
		}
		_ = json.NewEncoder(w).Encode(map[string]any{
			"name":    fmt.Sprintf("%s/versions/%d", gcpName, n),
			"payload": map[string]string{"data": base64.StdEncoding.EncodeToString([]byte(data)), "dataCrc32c": sum},
		})
	default:
		refuse(http.StatusNotFound, "NOT_FOUND", r.method+" "+r.path)
	}
}

func castagnoli(data []byte) string {
	return strconv.FormatUint(uint64(crc32.Checksum(data, crc32.MakeTable(crc32.Castagnoli))), 10)
}

// gcpEnvironment gives the Google SDK a service account whose tokens come from a test server.
func gcpEnvironment(t *testing.T) {
	t.Helper()
	key, err := rsa.GenerateKey(rand.Reader, 2048)
	must.Do(t, err)
	der, err := x509.MarshalPKCS8PrivateKey(key)
	must.Do(t, err)

	tokens := serve(t, func(w http.ResponseWriter, _ int, _ recordedRequest) {
		w.Header().Set("Content-Type", "application/json")
		_ = json.NewEncoder(w).Encode(map[string]any{"access_token": "test-token", "token_type": "Bearer",
			"expires_in": 3600})
	})

	account, err := json.Marshal(map[string]string{
		"type": "service_account", "project_id": "p", "private_key_id": "1",
		"client_email": "rotator@p.iam.gserviceaccount.com", "client_id": "1",
		"private_key": string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der})),
		"token_uri":   tokens.URL,
	})
	must.Do(t, err)

	file := filepath.Join(t.TempDir(), "account.json")
	must.Do(t, os.WriteFile(file, account, 0o600))
	t.Setenv("GOOGLE_APPLICATION_CREDENTIALS", file)
}

func TestGoogleSecretManagerStoresKey(t *testing.T) {
	gcpEnvironment(t)
	for name, tc := range map[string]struct {
		g    gcpSecrets
		want int // the number of versions after storing the key twice
	}{
		"for the first time":           {gcpSecrets{}, 1},
		"after others":                 {gcpSecrets{versions: []string{"old"}}, 2},
		"after a moment":               {gcpSecrets{busy: 1}, 1},
		"for a role that may add only": {gcpSecrets{refuse: map[string]int{"access": http.StatusForbidden}}, 2},
	} {
		t.Run(name, func(t *testing.T) {
			g := tc.g
			s, ca := serveTLS(t, g.serve)
			secret := newSecret(t)
			store := newSecretStore(t, secretstore.Config{GCP: secretstore.GCP{Secret: gcpName, Endpoint: s.URL, CAFile: ca}})

			for range 2 {
				must.Do(t, store.Put(t.Context(), secret))
			}

			if len(g.versions) != tc.want || g.versions[len(g.versions)-1] != secret.String() {
				t.Errorf("secret versions = %d, want %d, with the key as the latest", len(g.versions), tc.want)
			}
			s.onlyInBodies(t, secret)
		})
	}
}

func TestGoogleSecretManagerReportsFailures(t *testing.T) {
	gcpEnvironment(t)
	for name, tc := range map[string]struct {
		g        gcpSecrets
		kind     fault.Kind
		wantText string
	}{
		"no such secret": {gcpSecrets{refuse: map[string]int{"addVersion": http.StatusNotFound}},
			fault.Invalid, "create it first"},
		"no permission": {gcpSecrets{refuse: map[string]int{"addVersion": http.StatusForbidden}},
			fault.Denied, "not shown, because it contains the key"},
		"another thing comes back": {gcpSecrets{returnsWrongValue: true}, fault.Unavailable, "a different value than was written"},
		"it comes back damaged":    {gcpSecrets{returnsWrongChecksum: true}, fault.Unavailable, "a different value than was written"},
	} {
		t.Run(name, func(t *testing.T) {
			g, secret := tc.g, newSecret(t)
			s := serve(t, g.serve)
			err := newSecretStore(t, secretstore.Config{GCP: secretstore.GCP{Secret: gcpName, Endpoint: s.URL}}).Put(t.Context(),
				secret)
			wantError(t, name, err, tc.kind, tc.wantText, secret)
		})
	}

	t.Run("no credentials", func(t *testing.T) {
		t.Setenv("GOOGLE_APPLICATION_CREDENTIALS", filepath.Join(t.TempDir(), "none"))
		secret := newSecret(t)
		err := newSecretStore(t,
			secretstore.Config{GCP: secretstore.GCP{Secret: gcpName, Endpoint: "http://127.0.0.1:1"}}).Put(t.Context(), secret)
		wantError(t, "no credentials", err, fault.Invalid, "GOOGLE_APPLICATION_CREDENTIALS", secret)
	})
}
