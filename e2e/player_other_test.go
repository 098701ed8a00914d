//go:build !linux

package e2e_test

func (b *checkedBrowser) playsARecording() {
	b.t.Log("the player is tried only on Linux, with its sshd")
}

func (b *checkedBrowser) picturesARecording(string) {
	b.t.Fatal("the picture of a recording needs Linux, with its sshd")
}
