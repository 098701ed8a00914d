package e2e_test

import (
	"errors"
	"regexp"
	"strings"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// doctorSays runs iapmesh doctor until its output contains all the given texts, whether the checks pass or
// fail.
func doctorSays(m *harness.DevMesh, texts ...string) {
	m.T.Helper()
	harness.Eventually(m.T, harness.DoneWithin, "doctor's output contains the expected texts", func() error {
		out, _ := m.Try("doctor", "-o", "wide") // doctor exits non-zero if it has a finding
		var missing error
		for _, text := range texts {
			missing = errors.Join(missing, harness.Contains(out, text))
		}
		return missing
	})
}

// warnsOfLogin waits until iapmesh status warns that the mesh cannot log in to the route's upstream, with
// the given cause. If cause is empty, it waits until there is no such warning.
func warnsOfLogin(m *harness.DevMesh, route, cause string) {
	m.T.Helper()
	warning := regexp.MustCompile(`cannot log in to upstream \S+ of route ` + route + `: .*`)
	harness.Eventually(m.T, harness.DoneWithin, "status shows the expected login warning, or none", func() error {
		out, err := m.Try("status", "-o", "json")
		if got := warning.FindString(out); err == nil && ((got == "") != (cause == "") || !strings.Contains(got, cause)) {
			err = errors.New("it says: " + got)
		}
		return err
	})
}
