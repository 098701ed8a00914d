package hostcmd

import (
	"context"
	"fmt"
	"strings"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/bootstrap"
	"github.com/iapmesh/iapmesh/node/control/restore/snapshotfile"
)

// checkedSnapshot is the result of "check --snapshot" for a snapshot that can be restored.
type checkedSnapshot struct {
	snapshotInfo
	// The profile's name; empty if another profile is needed.
	RestorableBy string   `json:"restorable_by,omitempty"`
	Warnings     []string `json:"warnings,omitempty"`
	NotChecked   []string `json:"not_checked"`

	UnsafeRules []unsafeRule `json:"unsafe_rules,omitempty"`
}

func checkSnapshot(ctx context.Context, c *cli.Context, file string, providers []string) error {
	s, err := openSnapshot(ctx, c, file, providers)
	if fault.Is(err, fault.Unavailable) {
		c.Note("not checked: without its key, neither the snapshot's integrity nor a restore can be tested")
	}
	if err != nil {
		return err
	}

	out := checkedSnapshot{snapshotInfo: infoOf(file, s), Warnings: providerWarnings(ctx, c, file, providers)}
	if err := out.rehearse(c, s); err != nil {
		return cli.Hint(fmt.Errorf("snapshot %s cannot be restored: %w", file, err),
			"Use the release that saved the snapshot, or save a new snapshot.")
	}

	if err := out.reviewRules(s); err != nil {
		return fmt.Errorf("snapshot %s: %w", file, err)
	}
	out.NotChecked = append(out.NotChecked, "whether the owner was revoked after the snapshot",
		"the new control node's settings, disk and store")

	for _, warning := range out.Warnings {
		c.Note("warning: %s", warning)
	}
	return c.Print(out, out.table)
}

// providerWarnings returns a warning for each --seal value that does not decrypt the snapshot. Opening a
// snapshot falls back to other keys, so without this check a bad copy of the key would appear to work.
func providerWarnings(ctx context.Context, c *cli.Context, file string, urls []string) (warnings []string) {
	providers := node.SealedDirectory("", nil, c.Timeout)
	for i, url := range urls {
		name := fmt.Sprintf("value %d", i+1) // an invalid URL may contain a password
		err := providers.ValidURL(url)
		if err == nil {
			name, err = url, snapshotfile.CheckProvider(ctx, file, providers, url)
		}
		if err != nil {
			warnings = append(warnings, fmt.Sprintf("--seal %s did not open the snapshot (%s). The check used "+
				"another key, so do not rely on this one for a restore", name,
				strings.ReplaceAll(err.Error(), "\n", "; ")))
		}
	}
	return warnings
}

// rehearse runs the checks of "restore snapshot --new-mesh" without restoring anything. A missing or
// unsuitable profile is not an error, because another profile or --new-owner can still restore the snapshot.
func (out *checkedSnapshot) rehearse(c *cli.Context, s *snapshotfile.Snapshot) error {
	p, err := c.LoadProfile()
	if err != nil {
		why := err.Error()
		if fault.Is(err, fault.NotFound) {
			why = "no profile was found (--profile)"
		}
		out.NotChecked = append(out.NotChecked, "whether your profile can restore it: "+why)
		return out.rehearseAsNewOwner(s)
	}

	refusal := out.rehearseAs(&offlineOwner{profile: p}, s)
	if refusal == nil {
		out.RestorableBy = p.Name
		return nil
	}

	out.Warnings = append(out.Warnings, fmt.Sprintf("the profile of %s cannot restore this snapshot into a new "+
		"mesh: %v", p.Name, refusal))
	return out.rehearseAsNewOwner(s)
}

func (out *checkedSnapshot) rehearseAsNewOwner(s *snapshotfile.Snapshot) error {
	// Derive the name from the snapshot's digest, so that it cannot collide with an administrator in the
	// snapshot.
	owner, err := newOfflineOwner("check-" + out.SHA256[:16])
	if err != nil {
		return err
	}
	return out.rehearseAs(owner, s)
}

func (out *checkedSnapshot) rehearseAs(o *offlineOwner, s *snapshotfile.Snapshot) error {
	result, err := bootstrap.CheckRestore(bootstrap.RestoreConfig{Snapshot: s, Sign: o.sign, NewOwner: o.created})
	if err == nil && result.ReplacedCA {
		out.Warnings = append(out.Warnings, replacedCANote)
	}
	return err
}

func (out *checkedSnapshot) table(t *cli.Table) {
	out.snapshotInfo.table(t)

	if out.RestorableBy != "" {
		t.Row("restorable", "yes, with the profile of "+out.RestorableBy)
	} else {
		t.Row("restorable", "with the profile of one of its owners, or with --new-owner")
	}
	for _, what := range out.NotChecked {
		t.Row("not checked", what)
	}
	drawUnsafeRules(t, out.UnsafeRules)
}
