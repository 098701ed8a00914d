package console_test

import (
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/internal/testkit/tier"
	"github.com/iapmesh/iapmesh/node/nodetest"
)

func TestConsoleSignInAfterSignOutPromptsAtProvider(t *testing.T) {
	t.Parallel()
	tier.Long(t)
	mesh := nodetest.StartWithConsole(t, "eu-west")
	provider, west := useScriptedProvider(mesh), mesh.In("eu-west")

	for name, signOut := range map[string]func(*consoleUser){
		"the button": func(a *consoleUser) { a.posts("/sign-out") },
		"the button, after the session ended": func(a *consoleUser) {
			a.withSession("ended").posts("/sign-out")
		},
		"the page, after the session ended": func(a *consoleUser) {
			a.withSession("ended").sees("/sign-out", "You are not signed in")
		},
	} {
		provider.setScript(providerScript{})
		a := signedOutUser(t, mesh, west)
		open := func() { a.read(a.browser.Get(t.Context(), west.Console("/keys"))) }

		open()
		signOut(a)
		open()
		a.withSession("ended") // a session that merely ends is renewed silently again
		open()

		if got, want := provider.receivedPrompts(), []string{"", "select_account", ""}; !slices.Equal(got, want) {
			t.Errorf("%s: the provider received the prompts %q, want %q", name, got, want)
		}
	}
}
