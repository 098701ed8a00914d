// Package auditscenario_test checks that the audit log gives an investigator the whole answer.
//
// One scenario produces every kind of record in a real mesh, and keeps its own list of what happened. The
// test first pairs each stored record with an entry of that list. It then compares every question, filter and
// export with the list, in both directions. The expected facts never come from the records, or from the code
// that interprets them.
//
// To add a kind of record, an event, an action or a filter, add a step that produces it or a question that
// uses it. coverage_test.go fails until you do.
package auditscenario_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestMain(m *testing.M) {
	tier.SetMeshDefaults()
	m.Run()
}

func TestAuditLogSearchesAndExportsAreComplete(t *testing.T) {
	tier.LongWithoutRace(t)
	s := start(t)
	s.play()

	in := newInvestigator(s)
	in.readWholeLog()
	t.Run("coverage", in.checkCoverage)
	t.Run("questions", in.askEverything)
	t.Run("exports", in.checkExports)

	in.pack()
	t.Run("questions after packing", in.askEverything)

	in.exportAgain()
	t.Run("exports after packing", in.checkExports)
	t.Run("silent proxy", in.checkSilentProxy)
}

// play performs all the actions that the test later searches the audit log for.
func (s *scenario) play() {
	edge, edgeKey := s.join("us-east", "proxies", fromEdge)
	s.edge = edge
	s.configure()

	ana := s.signIn("ana@example.com", s.home, fromAna, "/files/start", nil)
	bob := s.signIn("bob@example.com", s.edge, fromBob, "/files/start", nil)
	ana.browses()
	bob.browses()
	recording := ana.runsCommands()
	bob.runsStatements()
	bob.isDisconnected()
	s.requestAccess(ana, bob)
	bob.signsOut()
	s.useAndBlockLaptop("bob@example.com", fromBob)

	s.ownerReads(recording)
	s.viewerExceedsRole(recording)
	s.consoleUsersExceedRoles()
	s.editorExceedsZone()
	s.revokedProfileReturns()
	s.blockAndUnblock("mallory@example.com", fromMallory)
	s.ownerTidiesUp()

	s.leakServiceKey()
	s.retireNode()
	ana.outlivesRevokedProxy()
	s.leakProvisioningKey(edgeKey)
	s.sendUnauthenticatedRequests()
	s.restart(s.edge, func() { s.forgeRecordsOnEdge(ana.person, edgeKey.ID()) })
	s.spoolOverflows()

	// A node records the refusals that it has counted once a minute, or when it stops.
	s.restart(s.home, func() {})
}
