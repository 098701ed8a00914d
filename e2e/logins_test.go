package e2e_test

import (
	"errors"
	"regexp"
	"strings"
)

// doctorSays runs doctor until it has all these texts, in checks of any result.
func doctorSays(m *devMesh, texts ...string) {
	m.t.Helper()
	eventually(m.t, doneWithin, "doctor has checked the logins", func() error {
		out, _ := m.try("doctor", "-o", "wide") // it fails if there is a finding
		var missing error
		for _, text := range texts {
			missing = errors.Join(missing, has(out, text))
		}
		return missing
	})
}

// warnsOfLogin waits until status has this cause for the route. Empty: until it has none.
func warnsOfLogin(m *devMesh, route, cause string) {
	m.t.Helper()
	warning := regexp.MustCompile(`cannot log in at upstream \S+ of route ` + route + `: .*`)
	eventually(m.t, doneWithin, "status says whether the mesh can log in", func() error {
		out, err := m.try("status", "-o", "json")
		if got := warning.FindString(out); err == nil && ((got == "") != (cause == "") || !strings.Contains(got, cause)) {
			err = errors.New("it says: " + got)
		}
		return err
	})
}
