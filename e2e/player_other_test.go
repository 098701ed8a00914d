//go:build !linux

package e2e_test

func (b *checkedBrowser) playsARecording() {
	b.t.Log("skipping the player, which needs Linux and its sshd")
}

func (b *checkedBrowser) picturesARecording(string) {
	b.t.Fatal("the screenshot of a recording needs Linux and its sshd")
}
