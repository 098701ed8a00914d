package compat_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/internal/release/compat"
	"github.com/iapmesh/iapmesh/internal/text/strictyaml"
)

// For any document, Decode must either migrate an old field to its successor or return an error. It must
// never drop the field.
func FuzzDecode(f *testing.F) {
	for _, seed := range []string{"session_lifetime: 5m", "session:\nsession_lifetime: 5m",
		"session: [1]\nsession_lifetime: 5m", "session: !!map {}\nsession_lifetime: 5m",
		"? session_lifetime\n: 5m", "audience_key_rotation: {a: b}"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		data := []byte("kind: Settings\n" + text)
		docs, err := strictyaml.Parse("f", data, 4<<10)
		if err != nil || len(docs) == 0 || docs[0].Text("kind") != "Settings" {
			return
		}

		var settings struct {
			Kind    string `yaml:"kind"`
			Group   string `yaml:"group_key_rotation"`
			Session struct {
				Max   string `yaml:"max"`
				Token string `yaml:"token"`
			} `yaml:"session"`
		}

		had := docs[0].Text("session_lifetime") != ""
		err = compat.Decode(compat.MeshFile, docs[0], &settings)
		if had && err == nil && (settings.Session.Max == "" || settings.Session.Token != settings.Session.Max) {
			t.Errorf("session_lifetime was dropped: settings = %+v, want it copied to session.max and session.token", settings)
		}
		compat.Hints(compat.MeshFile, "f", data)
	})
}
