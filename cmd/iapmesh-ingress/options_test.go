package main

import (
	"strings"
	"testing"
)

func TestFileContentsPassedAsPathAreRejectedAndNotPrinted(t *testing.T) {
	t.Parallel()
	const contents = "users:\n- name: ana\n  user:\n    token: hunter2\n"

	for _, flag := range []string{"--kubeconfig", "--console-ca"} {
		var out strings.Builder
		status := run(t.Context(), []string{flag, contents}, &out, &out)

		if got := out.String(); status != 2 || !strings.Contains(got, flag+": expected the path") ||
			strings.Contains(got, "hunter2") {
			t.Errorf("%s: exit status %d with the output %q, want a usage error without the contents", flag, status, got)
		}
	}
}
