package hostcmd

import (
	"context"
	"encoding/hex"
	"errors"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fileformat"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/control/restore/backup"
	"github.com/iapmesh/iapmesh/node/control/restore/snapshotfile"
	"github.com/iapmesh/iapmesh/node/state/migrate"
)

// SnapshotCommands returns the commands that back up and restore the mesh.
func SnapshotCommands(c *cli.Context) []*cobra.Command {
	return []*cobra.Command{
		newSnapshotSaveCommand(c), newSnapshotRestoreCommand(c), newSnapshotConfirmCommand(c),
	}
}

// providerURLs registers the --seal flag, which takes key provider URLs.
func providerURLs(cmd *cobra.Command, into *[]string, usage string) {
	cmd.Flags().StringArrayVar(into, "seal", nil, usage)
}

// checkKeyProviders rejects provider URLs that embed a key, because other users can read the command line.
func checkKeyProviders(providers []string) error {
	for _, k := range providers {
		if strings.HasPrefix(k, "base64key://") {
			return cli.Usagef(
				"--seal base64key://: other users could read the key on the command line; save its 32 bytes to a file " +
					"with mode 0600 and use file://…")
		}
	}
	return nil
}

// defaultKeyProvider returns the URL and path of the snapshot key file next to the profile.
func defaultKeyProvider(c *cli.Context) (url, path string, err error) {
	path, err = profile.Path(c.ProfileRef)
	if err != nil {
		return "", "", err
	}
	if path, err = filepath.Abs(strings.TrimSuffix(path, ".json") + ".snapshot-key"); err != nil {
		return "", "", fault.New(fault.Invalid, "snapshot key: %w", err)
	}
	return "file://" + path, path, nil
}

func newSnapshotSaveCommand(c *cli.Context) *cobra.Command {
	var out string
	var providers []string
	cmd := &cobra.Command{
		Use: "save snapshot --out FILE", Short: "Save an encrypted backup of the mesh state",
		Long: `Back up the mesh state to an encrypted snapshot file. The backup includes keys, nodes,
administrators, revocations, configuration and secrets, so you can recreate the mesh even if all
control nodes are lost.

By default, the snapshot is encrypted with a key file that is created next to your profile on first
use. Use --seal to choose other key providers (a file or a KMS, as in node.yaml); any one of them can
decrypt the snapshot. Store the key file separately from your snapshots: anyone who has both has the
mesh's CA.`,
		Example: "  iapmesh save snapshot --out mesh-2026-11-25.snapshot\n  iapmesh save snapshot --out " +
			"mesh.snapshot --seal file:///mnt/vault/snapshot.key",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return saveSnapshot(cmd.Context(), c, out, providers)
		},
	}
	cmd.Flags().StringVar(&out, "out", "", "write the snapshot to a new `FILE`")
	providerURLs(cmd, &providers,
		"key provider `URL` to encrypt with; may be repeated (default: a key file next to the profile)")
	return cmd
}

// snapshotInfo is the output of "save snapshot" and "check --snapshot" with -o json.
type snapshotInfo struct {
	File         string         `json:"file"`
	SHA256       string         `json:"sha256"`
	Mesh         string         `json:"mesh"`
	TrustDomain  string         `json:"trust_domain"`
	Revision     string         `json:"revision"`
	TakenAt      time.Time      `json:"taken_at"`
	By           string         `json:"by"`
	Records      int            `json:"records"`
	Kinds        map[string]int `json:"kinds"`
	KeyProviders []string       `json:"key_providers,omitempty"`
}

func infoOf(file string, s *snapshotfile.Snapshot) snapshotInfo {
	out := snapshotInfo{
		File: file, SHA256: hex.EncodeToString(s.Digest[:]), Mesh: s.Mesh, TrustDomain: s.TrustDomain,
		Revision: s.Revision.String(), TakenAt: s.TakenAt.UTC(),
		By: s.By, Records: len(s.Entries), Kinds: map[string]int{},
	}
	for _, e := range s.Entries {
		kind, _, _ := strings.Cut(e.Key, "/")
		out.Kinds[kind]++
	}
	return out
}

func (i snapshotInfo) table(t *cli.Table) {
	t.Row("file", i.File)
	t.Row("sha256", i.SHA256)
	t.Row("mesh", i.Mesh+" ("+i.TrustDomain+")")
	t.Row("revision", i.Revision)
	t.Row("taken", i.TakenAt.Format(time.RFC3339)+" by "+i.By)
	t.Row("records", i.Records)
	for _, kind := range slices.Sorted(maps.Keys(i.Kinds)) {
		t.Row("  "+kind, i.Kinds[kind])
	}
}

func saveSnapshot(ctx context.Context, c *cli.Context, out string, providers []string) error {
	if err := checkKeyProviders(providers); err != nil {
		return err
	}
	if _, err := os.Lstat(out); err == nil {
		return cli.Hint(fault.New(fault.Conflict, "%s already exists", out),
			"Choose a different file name.")
	}
	client, err := c.Connect()
	if err != nil {
		return err
	}
	if len(providers) == 0 {
		url, _, err := defaultKeyProvider(c)
		if err != nil {
			return err
		}
		providers = []string{url}
	}

	var s *snapshotfile.Snapshot
	newKeys := missingKeyFiles(filepath.Dir(out), providers)
	fetch := func() (_ *snapshotfile.Snapshot, err error) {
		waiting := c.Await("the snapshot")
		defer waiting.Stop()
		s, err = backup.Save(ctx, client)
		return s, err
	}
	err = snapshotfile.CreateFrom(ctx, out, node.SealedDirectory("", providers, c.Timeout), fetch)

	// A failed save can also have created a key file, which the next save would use silently.
	for _, path := range newKeys {
		if _, err := os.Lstat(path); err == nil {
			c.Note("Your snapshots are encrypted with this new key file: %s\nBack it up separately from the "+
				"snapshots. You cannot restore them without it.\nIf this job runs in a disposable container, the "+
				"key is lost when the job ends. Mount a key that you keep, and pass it with --seal.", path)
		}
	}
	if err != nil {
		return err
	}

	info := infoOf(out, s)
	info.KeyProviders = providers
	return c.Print(info, info.table)
}

func openSnapshot(
	ctx context.Context, c *cli.Context, file string, providers []string,
) (*snapshotfile.Snapshot, error) {
	if err := checkKeyProviders(providers); err != nil {
		return nil, err
	}
	if url, path, err := defaultKeyProvider(c); err == nil {
		if _, err := os.Lstat(path); err == nil {
			providers = append(providers, url)
		}
	}

	s, err := snapshotfile.Open(ctx, file, node.SealedDirectory("", providers, c.Timeout))
	switch {
	case fault.Is(err, fault.Unavailable):
		return nil, cli.Hint(err, "If the snapshot's key has moved, specify its location with --seal.")
	case errors.Is(err, fs.ErrNotExist), errors.Is(err, fs.ErrPermission), errors.Is(err, fileformat.ErrNewer):
		return nil, err
	case errors.Is(err, migrate.ErrRefused):
		return nil, cli.Hint(err, "Fix this in a mesh running 0.1, then save a new snapshot from that mesh.")
	case err != nil:
		return nil, cli.Hint(err, "Use another copy of the file.")
	}

	for _, note := range s.Notes {
		c.Note("Migrated from 0.1: %s", note)
	}
	return s, nil
}
