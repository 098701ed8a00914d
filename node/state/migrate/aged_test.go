package migrate_test

import (
	"context"
	"crypto/ed25519"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/bootstrap"
	"github.com/iapmesh/iapmesh/node/control/restore/snapshotfile"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// After 400 days the sample's profile has expired, and after 11 years its CA has, too.
func TestAgedSamplesRestoreAndRecoverToUsableMesh(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	for name, rebuild := range map[string]func(*mesh) (*bootstrap.Recovered, error){
		"restore": func(m *mesh) (*bootstrap.Recovered, error) {
			c := m.configs["c2"]
			c.Name, c.DataDir = "c9", filepath.Join(m.dir, "c9")
			m.configs["c2"] = c
			file := must.Get(snapshotfile.Open(m.t.Context(), m.path("mesh.snapshot"),
				node.SealedDirectory("", nil, 0)))
			return bootstrap.Restore(m.t.Context(),
				bootstrap.RestoreConfig{Config: c, Snapshot: file, Sign: m.sign, Now: m.now})
		},
		"recover": func(m *mesh) (*bootstrap.Recovered, error) {
			return bootstrap.Recover(m.t.Context(),
				bootstrap.RecoverConfig{Config: m.configs["c2"], Sign: m.sign, Now: m.now})
		},
	} {
		for days, formats := range map[int][]int{400: {1, 2, 3}, 11 * 365: {1, 6}} {
			for _, format := range formats {
				t.Run(fmt.Sprintf("%s format %d after %d days", name, format, days), func(t *testing.T) {
					t.Parallel()
					m := newMesh(unpack(t, format, "c2"))
					age := time.Duration(days) * 24 * time.Hour
					m.Time = m.Time.Add(age)

					made, err := rebuild(m)
					check(t, err)
					if made.ReplacedCA != (age > keyring.AuthorityLife) {
						t.Errorf("ReplacedCA = %t, want true only if the CA has expired", made.ReplacedCA)
					}

					owner := m.profile()
					profile.UseRecovered(owner, made.Owner.Certificate, made.Owner.Roots)
					m.start("c2")
					m.askAs(owner, "confirm", confirmRestore, "c2")
					m.askAs(owner, "issue an administrator", issueAdmin(), "c2")
				})
			}
		}
	}
}

func confirmRestore(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
	client := iapmeshv1.NewSnapshotServiceClient(conn)
	pending, err := client.GetRestoration(ctx, &iapmeshv1.GetRestorationRequest{}, o...)
	if err != nil || pending.Status.Restoration.Phase == iapmeshv1.RestorationPhase_RESTORATION_PHASE_CONFIRMED {
		return err
	}

	_, err = client.ConfirmRestoration(ctx,
		&iapmeshv1.ConfirmRestorationRequest{ListDigest: pending.Status.ListDigest, Unreported: true}, o...)
	return err
}

// issueAdmin returns a call that needs both an owner and the CA's key.
func issueAdmin() profile.Func {
	_, key, _ := ed25519.GenerateKey(nil)
	req := &iapmeshv1.IssueAdminRequest{Name: "later", Role: iapmeshv1.AdminRole_ADMIN_ROLE_VIEWER,
		Csr: must.Get(keyring.NewCSR(key))}

	return func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		_, err := iapmeshv1.NewAdminServiceClient(conn).IssueAdmin(ctx, req, o...)
		return err
	}
}

func TestCheckRestoreAgreesWithRestore(t *testing.T) {
	t.Parallel()
	s := unpack(t, 6)
	file := must.Get(snapshotfile.Open(t.Context(), s.path("mesh.snapshot"), node.SealedDirectory("", nil, 0)))
	c := bootstrap.RestoreConfig{Config: newMesh(s).configs["c2"], Sign: s.sign, Now: s.now, Snapshot: file}
	c.Name = "c9"
	_, err := bootstrap.CheckRestore(c)
	check(t, err)

	for name, damage := range map[string]func(*snapshotfile.Snapshot){
		"no CA key": func(f *snapshotfile.Snapshot) {
			f.Entries = slices.DeleteFunc(slices.Clone(f.Entries),
				func(e snapshotfile.Entry) bool { return strings.Contains(e.Key, "control/ca-") })
		},
		"no key for a group": func(f *snapshotfile.Snapshot) { f.Groups = f.Groups[:len(f.Groups)-1] },
		"wrong trust domain": func(f *snapshotfile.Snapshot) { f.TrustDomain = "other.test" },
	} {
		damaged := *file
		damage(&damaged)
		c.Snapshot = &damaged

		_, checked := bootstrap.CheckRestore(c)
		_, restored := bootstrap.Restore(t.Context(), c)
		if checked == nil || restored == nil || checked.Error() != restored.Error() {
			t.Errorf("%s: CheckRestore error = %v, Restore error = %v; want the same error from both", name, checked, restored)
		}
	}
}
