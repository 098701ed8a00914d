package cli

import (
	"cmp"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// RestoreTable prints the state of a restore, and what confirming it will reactivate.
func RestoreTable(t *Table, s *iapmeshv1.RestorationStatus, dryRun bool) {
	r := s.Restoration
	if r == nil {
		t.Line("nothing to confirm: mesh %s was never restored", s.MeshId)
		return
	}

	now := time.Now()
	what := EnumText(r.Phase)
	if dryRun {
		what = "dry run, nothing changed: " + phrase.Count(s.Writes, "record") + " and the configuration would change"
	}
	t.Line("mesh %s, epoch %d: %s", s.MeshId, r.Statement.GetNewEpoch(), what)
	t.Line("%s of revision %s, taken %s, signed by %s", EnumText(r.Statement.GetKind()),
		RevisionText(r.Statement.GetSnapshotRevision()),
		StampText(r.Statement.GetSnapshotTime(), now), r.ByName)

	if r.Phase == iapmeshv1.RestorationPhase_RESTORATION_PHASE_CONFIRMED {
		t.Line("confirmed by %s; still suspended or quarantined: %s", r.ConfirmedBy,
			cmp.Or(strings.Join(r.Except, " "), "nothing"))
		problemLines(t, s)
		return
	}

	pendingTable(t, s, now)
	problemLines(t, s)
	if len(s.Unreported) > 0 {
		t.Line("")
		t.Line(
			"Not reported yet: %s. A node that has not reported may hold the only copy of a revocation. Wait for "+
				"it, or exclude it with --except. If it is running but does not report within a minute, check its log.",
			strings.Join(unreportedNames(s), ", "))
	}

	switch {
	case len(r.Confirmed) > 0:
		t.Line("")
		t.Line("%s has confirmed this restore, but the mesh is not open yet. To wait for it:  iapmesh confirm "+
			"--list %s", r.ConfirmedBy,
			strings.Join(append([]string{hex.EncodeToString(r.Confirmed)}, r.Except...), " --except "))
	case len(s.ListDigest) > 0:
		t.Line("")
		t.Line("If this is correct:  iapmesh confirm --list %s", hex.EncodeToString(s.ListDigest))
	}
}

func pendingTable(t *Table, s *iapmeshv1.RestorationStatus, now time.Time) {
	t.Line("")
	t.Line("Confirming will reactivate:")
	t.Head("", "ID", "NAME", "BECOMES", "DETAIL")
	for _, k := range s.Keys {
		t.Row("key", k.Id, k.Name, EnumText(k.State), fmt.Sprintf("%s, expires %s", scopeText(k),
			StampText(k.ExpiresAt, now)))
	}
	for _, n := range s.Nodes {
		t.Row("node", n.Id, n.Name, EnumText(n.State), RolesText(n.Roles)+" in "+n.Region)
	}
	for _, a := range s.Admins {
		t.Row("admin", a.Id, a.Name, AdminState(a, now), "expires "+StampText(a.ExpiresAt, now))
	}

	if r := s.Restoration; r.Statement.GetCarrier() == "" && len(r.Kept) > 0 {
		t.Line("")
		t.Line("The restore does not quarantine these control nodes: %s.", strings.Join(r.Kept, ", "))
	}

	refusedTable(t, s)
	if r := s.Revoked; r.GetKeys()+r.GetNodes()+r.GetAdmins()+r.GetUsers()+r.GetDevices() > 0 {
		blocked := phrase.Count(r.Users, "blocked user")
		if r.Devices > 0 {
			blocked += ", " + phrase.Count(r.Devices, "blocked device")
		}
		t.Line("")
		t.Line("Total that stays revoked: %s, %s, %s, %s.", phrase.Count(r.Keys, "key"),
			phrase.Count(r.Nodes, "node"), blocked, phrase.Count(r.Admins, "administrator"))
	}
}

func refusedTable(t *Table, s *iapmeshv1.RestorationStatus) {
	if len(s.Refused) == 0 {
		return
	}
	t.Line("")
	t.Line("These revocations are not in the snapshot but stay in force:")
	t.Head("", "WHAT", "HOW", "KNOWN FROM", "REASON")
	for _, d := range s.Refused {
		action := d.State
		switch {
		case action == "" && d.Block:
			action = "blocked"
		case action == "":
			action = "revoked"
		}
		t.Row(d.Kind, d.Value, action, d.Source, d.Reason)
	}
}

func problemLines(t *Table, s *iapmeshv1.RestorationStatus) {
	for _, problem := range s.Problems {
		t.Line("")
		t.Line("%s.", problem)
	}
}

// unreportedNames returns the names of the listed nodes that have not yet reported their revocations.
func unreportedNames(s *iapmeshv1.RestorationStatus) []string {
	var out []string
	for _, n := range s.Nodes {
		if slices.Contains(s.Unreported, n.Id) {
			out = append(out, n.Name)
		}
	}
	return out
}
