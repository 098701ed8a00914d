//go:build !nocloud

package secretstore

import "testing"

func TestGoogleEndpointFollowsSecretLocation(t *testing.T) {
	t.Parallel()
	const regional = "projects/p/locations/europe-west1/secrets/edge"
	for config, want := range map[GCP]string{
		{Secret: "projects/p/secrets/edge"}:                         "",
		{Secret: "projects/p/locations/global/secrets/edge"}:        "",
		{Secret: regional}:                                          "https://secretmanager.europe-west1.rep.googleapis.com",
		{Secret: regional, Endpoint: "https://private.example.com"}: "https://private.example.com",
	} {
		if got := (gcp{config}).endpoint(); got != want {
			t.Errorf("endpoint for %+v = %q, want %q", config, got, want)
		}
	}
}
