package main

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

func restoreTable(t *table, s *iapmeshv1.RestorationStatus, dryRun bool) {
	r := s.Restoration
	if r == nil {
		t.line("nothing to confirm: mesh %s was never restored", s.MeshId)
		return
	}
	now := time.Now()
	what := enumText(r.Phase)
	if dryRun {
		what = "dry run, nothing changed: " + phrase.Count(s.Writes, "record") + " and the configuration would change"
	}
	t.line("mesh %s, epoch %d: %s", s.MeshId, r.Statement.GetNewEpoch(), what)
	t.line("%s of revision %s, taken %s, signed by %s", enumText(r.Statement.GetKind()),
		revisionText(r.Statement.GetSnapshotRevision()),
		stampText(r.Statement.GetSnapshotTime(), now), r.ByName)
	if r.Phase == iapmeshv1.RestorationPhase_RESTORATION_PHASE_CONFIRMED {
		t.line("confirmed by %s; still suspended or quarantined: %s", r.ConfirmedBy,
			cmp.Or(strings.Join(r.Except, " "), "nothing"))
		problemLines(t, s)
		return
	}
	pendingTable(t, s, now)
	problemLines(t, s)
	if len(s.Unreported) > 0 {
		t.line("")
		t.line(
			"Not reported yet: %s. Such a node may be the only one that knows a revocation. Wait for it, or exclude it "+
				"with --except. If it runs and does not report within a minute, read its log.",
			strings.Join(unreportedNames(s), ", "))
	}
	if len(s.ListDigest) > 0 {
		t.line("")
		t.line("If this is right:  iapmesh snapshot confirm --list %s", hex.EncodeToString(s.ListDigest))
	}
}

func pendingTable(t *table, s *iapmeshv1.RestorationStatus, now time.Time) {
	t.line("")
	t.line("This comes back when you confirm it:")
	t.head("", "ID", "NAME", "BECOMES", "DETAIL")
	for _, k := range s.Keys {
		t.row("key", k.Id, k.Name, enumText(k.State), fmt.Sprintf("%s, expires %s", scopeText(k),
			stampText(k.ExpiresAt, now)))
	}
	for _, n := range s.Nodes {
		t.row("node", n.Id, n.Name, enumText(n.State), rolesText(n.Roles)+" in "+n.Region)
	}
	for _, a := range s.Admins {
		t.row("admin", a.Id, a.Name, adminState(a, now), "expires "+stampText(a.ExpiresAt, now))
	}
	refusedTable(t, s)
	if r := s.Revoked; r.GetKeys()+r.GetNodes()+r.GetAdmins()+r.GetUsers()+r.GetDevices() > 0 {
		blocked := phrase.Count(r.Users, "blocked user")
		if r.Devices > 0 {
			blocked += ", " + phrase.Count(r.Devices, "blocked device")
		}
		t.line("")
		t.line("Revoked in total, and stays revoked: %s, %s, %s, %s.", phrase.Count(r.Keys, "key"),
			phrase.Count(r.Nodes, "node"), blocked, phrase.Count(r.Admins, "administrator"))
	}
}

func refusedTable(t *table, s *iapmeshv1.RestorationStatus) {
	if len(s.Refused) == 0 {
		return
	}
	t.line("")
	t.line("This stays revoked, although the snapshot does not know it:")
	t.head("", "WHAT", "HOW", "KNOWN FROM", "REASON")
	for _, d := range s.Refused {
		how := d.State
		switch {
		case how == "" && d.Block:
			how = "blocked"
		case how == "":
			how = "revoked"
		}
		t.row(d.Kind, d.Value, how, d.Source, d.Reason)
	}
}

func problemLines(t *table, s *iapmeshv1.RestorationStatus) {
	for _, problem := range s.Problems {
		t.line("")
		t.line("%s.", problem)
	}
}

// unreportedNames are the nodes of the list that have not reported which revocations they know.
func unreportedNames(s *iapmeshv1.RestorationStatus) []string {
	var out []string
	for _, n := range s.Nodes {
		if slices.Contains(s.Unreported, n.Id) {
			out = append(out, n.Name)
		}
	}
	return out
}
