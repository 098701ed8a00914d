package e2e_test

import (
	"errors"
	"regexp"
	"strings"
)

// doctorSays runs doctor until it has all these texts, in checks of any result.
func doctorSays(m *DevMesh, texts ...string) {
	m.T.Helper()
	Eventually(m.T, DoneWithin, "doctor has checked the logins", func() error {
		out, _ := m.Try("doctor", "-o", "wide") // it fails if there is a finding
		var missing error
		for _, text := range texts {
			missing = errors.Join(missing, Contains(out, text))
		}
		return missing
	})
}

// warnsOfLogin waits until status has this cause for the route. Empty: until it has none.
func warnsOfLogin(m *DevMesh, route, cause string) {
	m.T.Helper()
	warning := regexp.MustCompile(`cannot log in at upstream \S+ of route ` + route + `: .*`)
	Eventually(m.T, DoneWithin, "status says whether the mesh can log in", func() error {
		out, err := m.Try("status", "-o", "json")
		if got := warning.FindString(out); err == nil && ((got == "") != (cause == "") || !strings.Contains(got, cause)) {
			err = errors.New("it says: " + got)
		}
		return err
	})
}
