package state_test

import (
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/node/resource"
)

func TestAfterAnswerFeatureIsRequiredOnlyByAfterAnswerAuditMode(t *testing.T) {
	t.Parallel()
	const route = "kind: Route\nname: a\nhosts: [a.example.com]\nupstreams: [{url: 'http://10.0.0.1'}]\n"
	for audit, want := range map[string]bool{
		"{durable: after_answer}": true, "{durable: before_answer}": false, "{durable: before_forward}": false,
		"{}": false,
	} {
		docs, err := resource.Parse("mesh.yaml", []byte(route+"audit: "+audit))
		if err != nil {
			t.Fatal(err)
		}
		if got := feature.All().OfResource("Route", docs[0].JSON); slices.Contains(got, "after-answer") != want {
			t.Errorf("audit %s uses the features %q, want after-answer among them: %v", audit, got, want)
		}
	}
}

func TestPassiveHealthFeatureIsRequiredOnlyByPassiveHealthSetting(t *testing.T) {
	t.Parallel()
	const route = "kind: Route\nname: a\nhosts: [a.example.com]\nupstreams: [{url: 'tcp://a:22'}]\nhealth: "
	for health, want := range map[string]bool{"passive": true, "tcp": false} {
		docs, err := resource.Parse("mesh.yaml", []byte(route+health))
		if err != nil {
			t.Fatal(err)
		}
		if got := feature.All().OfResource("Route", docs[0].JSON); slices.Contains(got, "passive-health") != want {
			t.Errorf("health %s uses the features %q, want passive-health among them: %v", health, got, want)
		}
	}
}
