package e2e_test

import (
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// picturesARecording records a short session in a real terminal, and saves a screenshot of the player at
// the end of the recording.
func (b *checkedBrowser) picturesARecording(file string) {
	s := startSSHStoryIn(b.t, func(testing.TB) *harness.DevMesh { return b.mesh }, recordsContent)
	s.does("mkdir home/logs home/releases; printf 'port = 8080\\nworkers = 4\\n' >home/shop.conf")
	term := s.opensTerminal("env TERM=xterm ssh -t " + deploy + " PS1='$\\ ' bash --norc")
	term.shows("$ ")
	term.resizes(80, 16)
	for _, step := range [][2]string{{"ls --color", "releases"}, {"cat shop.cnf\x1b[D\x1b[Do", "workers = 4"},
		{"sed -i s/4/8/ shop.conf; grep --color -n workers shop.conf", "= 8"}, {"exit", "closed"}} {
		<-time.After(2 * time.Second) // pause as a person would, so that the timestamps differ
		term.types(step[0], step[1])
	}

	list := b.mesh.In("eu-west").Console + "/recordings"
	harness.Eventually(b.t, harness.DoneWithin, "the recording has ended", func() error {
		b.visits(list)
		return harness.Contains(b.script("document.body.innerText"), "Play")
	})
	b.clicks("Play")
	harness.Eventually(b.t, harness.DoneWithin, "the whole recording is stored", func() error {
		b.visits(b.location())
		return harness.Contains(b.script("document.body.innerText"), "$ exit")
	})

	b.script(`{
		const slider = document.querySelector("input[type=range]")
		slider.value = slider.max
		slider.dispatchEvent(new Event("input"))
	} ""`)
	b.picture(file)
}
