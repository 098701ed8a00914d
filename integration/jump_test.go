package integration_test

import (
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/clock"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

const oneDay = 24 * time.Hour

func certificateEnd(r *nodetest.Region) time.Time {
	_, line, _ := strings.Cut(r.Metrics(), "\niapmesh_certificate_expiry_timestamp_seconds ")
	value, _, _ := strings.Cut(line, "\n")
	seconds, _ := strconv.ParseFloat(value, 64)
	return time.Unix(int64(seconds), 0)
}

// awaitCertificate waits until the node has a certificate that was issued at the mesh's time plus off.
func awaitCertificate(mesh *nodetest.Mesh, r *nodetest.Region, off time.Duration) {
	mesh.Eventually("the node has a certificate that matches its new clock", func() bool {
		left := certificateEnd(r).Sub(mesh.Now().Add(off))
		return left > keyring.NodeCertLife-time.Hour && left < keyring.NodeCertLife+time.Hour
	})
}

// awaitJumpWarning waits until the mesh's status has a clock jump warning that contains text. If text is
// empty, it waits until there is no such warning.
func awaitJumpWarning(mesh *nodetest.Mesh, text string) {
	mesh.Eventually("the warning of a jump: "+text, func() bool {
		status, err := mesh.TryStatus()
		warns := slices.ContainsFunc(status.GetWarnings(), func(w *iapmeshv1.Warning) bool {
			return w.Kind == iapmeshv1.WarningKind_WARNING_KIND_CLOCK_STEP && strings.Contains(w.Text, text)
		})
		return err == nil && warns == (text != "")
	})
}

// restartWithMonthRetention restarts the first node with an audit retention of 30 days, and returns it.
func restartWithMonthRetention(mesh *nodetest.Mesh) *nodetest.Region {
	r := mesh.In("eu-west")
	r.Stop()
	r.Configure(func(c *node.Config) { c.Audit.Keep = resource.Duration(30 * oneDay) })
	r.Start()
	r.AwaitReady()
	r.AwaitReport()
	return r
}

func signInRecords(mesh *nodetest.Mesh) int {
	return len(mesh.Records(&iapmeshv1.QueryRequest{Kind: "sign_in"}))
}

func TestSingleNodeRecoversFromWrongClock(t *testing.T) {
	t.Parallel()
	jumpWhileRunning := (*nodetest.Region).Jump
	jumpWhileStopped := func(r *nodetest.Region, d time.Duration) {
		r.Stop()
		r.Jump(d)
		r.Start()
	}
	for name, tc := range map[string]struct {
		off        time.Duration
		begin, end func(*nodetest.Region, time.Duration)
	}{
		"a day ahead":                        {oneDay, jumpWhileRunning, jumpWhileRunning},
		"45 days ahead at boot":              {45 * oneDay, jumpWhileStopped, jumpWhileRunning},
		"400 days ahead, right after a boot": {400 * oneDay, jumpWhileRunning, jumpWhileStopped},
		"a day behind":                       {-oneDay, jumpWhileRunning, jumpWhileRunning},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := nodetest.Start(t, "eu-west")
			eu := restartWithMonthRetention(mesh)
			ana, bob := eu.SignIn("ana@example.com"), eu.SignIn("bob@example.com")
			mesh.Revoke(bob)
			ca := mesh.Authorities()[0].Authority.Serial
			mesh.Eventually("the audit log has both sign-ins", func() bool { return signInRecords(mesh) >= 2 })

			tc.begin(eu, tc.off)
			switch {
			case tc.off < 0:
				awaitJumpWarning(mesh, "jumped back")
			case tc.off < keyring.AdminLife:
				awaitCertificate(mesh, eu, tc.off)
				awaitJumpWarning(mesh, "postponed until 2")
			default: // by the node's clock, the administrator's credential has expired, so the status is unavailable
				awaitCertificate(mesh, eu, tc.off)
				mesh.Eventually("/readyz warns that the clock has jumped forward", func() bool {
					_, body := eu.Health()
					return strings.Contains(body, "the clock has jumped forward")
				})
			}
			if status := ana.Poll(eu, nodetest.EchoHost, "/whoami"); status == http.StatusOK {
				t.Error("the node served a session that is not valid by its clock, want the request refused")
			}

			tc.end(eu, -tc.off)
			awaitCertificate(mesh, eu, 0)
			awaitJumpWarning(mesh, "")
			eu.AwaitReady()
			eu.Serves(ana, http.StatusOK)
			eu.Serves(bob, http.StatusUnauthorized)
			if all := mesh.Authorities(); len(all) != 1 || all[0].Authority.Serial != ca {
				t.Errorf("CAs after the clock was corrected = %v, want only the original CA", all)
			}
			if n := signInRecords(mesh); n < 2 {
				t.Errorf("the audit log has %d sign-ins after the clock was corrected, want at least 2", n)
			}
			if signedIn := mesh.SignedIn(); !slices.ContainsFunc(signedIn, func(s string) bool { return strings.Contains(s, "ana") }) {
				t.Errorf("signed-in users after the clock was corrected = %v, want Ana among them", signedIn)
			}
		})
	}
}

func TestClockJumpRenewsCertificateAtOnceAndDelaysAuditDeletion(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	mesh.In("eu-west").SignIn("ana@example.com")
	mesh.Eventually("the audit log has the sign-in", func() bool { return signInRecords(mesh) > 0 })
	eu := restartWithMonthRetention(mesh)

	eu.Jump(45 * oneDay)
	awaitCertificate(mesh, eu, 45*oneDay)
	awaitJumpWarning(mesh, "jumped forward")

	mesh.Drift(clock.Hold)
	awaitJumpWarning(mesh, "")
	mesh.Eventually("audit records past their retention are deleted", func() bool {
		markers, _ := filepath.Glob(filepath.Join(eu.DataDir(), node.CollectDir, "*", "*", "*.deleted.segment"))
		return len(markers) > 0
	})
}

// Without clock.json, the node must infer from its certificate that a long time has passed.
func TestMeshStartsAfterBeingOffFor500Days(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	eu := mesh.In("eu-west")
	eu.Stop()

	if err := os.Remove(filepath.Join(eu.DataDir(), "clock.json")); err != nil {
		t.Fatal(err)
	}
	eu.Jump(500 * oneDay)
	eu.Start()
	awaitCertificate(mesh, eu, 500*oneDay)
	eu.AwaitReady()

	eu.Jump(-500 * oneDay) // move back, so that the administrator's credential is valid again
	awaitJumpWarning(mesh, "")
	if all := mesh.Authorities(); len(all) != 1 {
		t.Errorf("CAs = %v, want one: an unconfirmed clock jump must not rotate the CA", all)
	}
}

func TestControlNodeIsNotReadyIfClockJumpMakesItUnusableByCLI(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	second := mesh.AddNode("second", "control")
	mesh.In("eu-west").Stop()
	second.Jump(2 * oneDay)
	mesh.Eventually("/readyz says that the CLI cannot use the node", func() bool {
		return strings.Contains(second.Unready(), "the CLI cannot use this node")
	})
}

func TestProxyWithWrongClockKeepsItsCertificate(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	ana := mesh.In("eu-west").SignIn("ana@example.com")
	edge := mesh.AddNode("edge", "proxy")
	end, keys := certificateEnd(edge), len(mesh.SigningKeys())

	edge.Jump(400 * oneDay)
	mesh.Eventually("the proxy is unready because of its clock", func() bool { return strings.Contains(edge.Unready(), "clock") })
	mesh.Revoke(mesh.In("eu-west").SignIn("bob@example.com")) // each new view makes the proxy check whether a renewal is due

	edge.Jump(-400 * oneDay)
	edge.AwaitReady()
	edge.Serves(ana, http.StatusOK)

	if !certificateEnd(edge).Equal(end) || len(mesh.SigningKeys()) != keys {
		t.Errorf("after the wrong clock, the certificate expires at %s, want still %s; signing keys = %v, want no new ones",
			certificateEnd(edge), end, mesh.SigningKeys())
	}
}

func TestSignedDenialStaysInForceAfterRestartWithWrongClock(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	edge := mesh.AddNode("edge", "proxy")
	mesh.Apply(allowStale(mesh.Configuration()))
	bob := edge.SignIn("bob@example.com")
	denial := mesh.SignDenial(keyring.Denial{Kind: keyring.DenySubject, Value: bob.Subject})
	mesh.In("eu-west").Stop()

	if _, err := edge.Deny(denial); err != nil {
		t.Fatal(err)
	}

	edge.Stop()
	edge.Jump(oneDay)
	edge.Start()
	edge.Drift(time.Minute) // ends the wait for the current state
	edge.AwaitReady()
	edge.Jump(-oneDay)
	edge.Serves(bob, http.StatusUnauthorized)
}
