package main

import (
	"crypto/rand"
	"errors"
	"fmt"
	"math/big"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/dev/mdm"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring/seal"
	nodeidentity "github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// deviceAuthorityFixture is a mesh's DeviceAuthority named "laptops", with the web server of its CA. The
// route billing requires one of its devices.
type deviceAuthorityFixture struct {
	*commandLine
	ca        *mdm.CA
	server    *httptest.Server
	list      atomic.Pointer[[]byte]
	crlNumber int64
}

func addLaptops(line *commandLine) *deviceAuthorityFixture {
	line.t.Helper()
	l := &deviceAuthorityFixture{commandLine: line}
	ca, err := mdm.New("Laptops")
	l.must(err)
	l.ca = ca

	l.server = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = w.Write(*l.list.Load())
	}))
	line.t.Cleanup(l.server.Close)
	l.publish(time.Hour)
	l.apply()
	return l
}

func (l *deviceAuthorityFixture) must(err error) {
	l.t.Helper()
	if err != nil {
		l.t.Fatal(err)
	}
}

// publish signs the next revocation list, which expires after life.
func (l *deviceAuthorityFixture) publish(life time.Duration, serials ...*big.Int) {
	l.t.Helper()
	l.crlNumber++
	now := l.mesh.Now()
	list, err := l.ca.CRL(l.crlNumber, now, now.Add(life), serials...)
	l.must(err)
	l.list.Store(&list)
}

// apply applies the configuration with a new CRL URL for each list, so that the leader fetches the list at
// once.
func (l *deviceAuthorityFixture) apply() {
	l.t.Helper()
	yaml := strings.Replace(l.mesh.In("eu-west").DeviceSettings(), "[dev/finance]",
		"[dev/finance], devices: [laptops]", 1)
	l.mesh.Apply(yaml + fmt.Sprintf("---\n{kind: DeviceAuthority, name: laptops, ca: %q, crl_url: '%s/%d.crl'}\n",
		l.ca.PEM(), l.server.URL, l.crlNumber))
}

// view returns the leader's current state.
func (l *deviceAuthorityFixture) view() *state.View {
	l.t.Helper()
	snapshot := l.mesh.Open(l.mesh.Save(rand.Text()))
	v, _ := state.Build(snapshot.Entries, snapshot.Revision)
	return v
}

func (l *deviceAuthorityFixture) device(v *state.View, id, serial string, life time.Duration) *identity.Device {
	return &identity.Device{Authority: "laptops", ID: id, CA: v.Config.DeviceCAs[0].Fingerprint, Serial: serial,
		Until: l.mesh.Now().Add(life)}
}

// mint creates a session for ana on a device, as a node does after it has checked the device's certificate.
func (l *deviceAuthorityFixture) mint(at *nodetest.Region, id, serial string, life time.Duration) (*nodetest.Session, error) {
	l.t.Helper()
	token, err := l.token(at, id, serial, life)
	return l.mesh.Program("ana on "+id, token), err
}

// token returns the token of a session as mint creates it. If id is empty, the session has no device.
func (l *deviceAuthorityFixture) token(at *nodetest.Region, id, serial string, life time.Duration) (string, error) {
	l.t.Helper()
	node, err := nodeidentity.Read(l.t.Context(), seal.Directory{Path: at.DataDir()})
	l.must(err)
	keys, err := session.OpenKeys(session.KeysConfig{Node: node.NodeID, Dir: l.t.TempDir(), Sealer: node.Sealer})
	l.must(err)
	l.must(keys.Add(node.SessionKey(), node.FirstKey))

	v := l.view()
	who := identity.Identity{Subject: "dev/ana", Email: "ana@example.com"}
	if id != "" {
		who.Device = l.device(v, id, serial, life)
	}
	token, _, err := session.NewMinter(keys, l.mesh.Now).Mint(v, session.Grant{Identity: who, Host: nodetest.EchoHost})
	return token, err
}

// connection is a session with an open stream.
type connection struct {
	*nodetest.Session
	at    *nodetest.Region
	ended <-chan struct{}
}

func (l *deviceAuthorityFixture) connect(at *nodetest.Region, id, serial string, life time.Duration) connection {
	l.t.Helper()
	s, err := l.mint(at, id, serial, life)
	l.must(err)
	return connection{s, at, at.Stream(s)}
}

// wantEnded waits until one session and its stream have ended, and checks that the others are still alive.
func (l *deviceAuthorityFixture) wantEnded(c connection, others ...connection) {
	l.t.Helper()
	select {
	case <-c.ended:
	case <-time.After(nodetest.Patience):
		l.t.Fatalf("the stream of %s is still open, want it ended", c.User)
	}

	c.at.Serves(c.Session, http.StatusUnauthorized)
	for _, other := range others {
		other.at.Serves(other.Session, http.StatusOK)
		select {
		case <-other.ended:
			l.t.Fatalf("the stream of %s has ended, want it unaffected", other.User)
		default:
		}
	}
}

func (l *deviceAuthorityFixture) wantNoNewSession(at *nodetest.Region, id, serial string) {
	l.t.Helper()
	if _, err := l.mint(at, id, serial, time.Hour); !errors.Is(err, session.ErrRevoked) {
		l.t.Fatalf("new session on device %s: got error %v, want ErrRevoked", id, err)
	}
}

func TestRevokeDeviceEndsOnlyItsSessions(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithDevices(t, "eu-west")
	px := mesh.AddNode("px", "proxy")
	l := addLaptops(newCommandLine(t, mesh))
	lost, other, none := l.connect(px, "C02XK1", "1a", time.Hour), l.connect(px, "C02XK2", "2b", time.Hour),
		l.connect(px, "", "", 0)

	l.expectOutput(2, "expected AUTHORITY/ID", "", "revoke", "device", "C02XK1")
	l.expectOutput(1, `did you mean "laptops"`, "", "revoke", "device", "laptop/C02XK1")
	l.expectOutput(0, "revoked device laptops/c02xk1", "", "revoke", "device", "laptops/C02XK1", "--wait")
	px.Serves(lost.Session, http.StatusUnauthorized)
	l.wantEnded(lost, other, none)

	again := l.connect(px, "C02XK1", "1a", time.Hour)
	l.expectOutput(0, `"resolved"`, "", "revoke", "device", "laptops/C02XK1", "--block", "--wait", "-o", "json")
	l.wantEnded(again, other, none)
	l.wantNoNewSession(px, "C02XK1", "3c")
	l.eventually([]string{"device", "laptops/c02xk1", "blocked"}, "get", "revocations")
	l.eventually([]string{"action=change.in_force", "of=revoke.device"}, "query", "audit", "--kind", "revocation")

	l.expectOutput(0, "deleted the revocation of device", "", "delete", "revocation", "laptops/C02XK1", "--wait")
	l.wantEnded(again, l.connect(px, "C02XK1", "1a", time.Hour))

	// The leader has no sign-in record for these sessions.
	l.expectOutput(0, "warning: no current session uses this device", "", "revoke", "device", "laptops/x", "--block")
	mesh.Block("laptops/x")
	l.expectOutput(2, "specify user:laptops/x or device:laptops/x", "", "delete", "revocation", "laptops/x")
	l.expectOutput(0, "deleted the revocation of device", "", "delete", "revocation", "device:laptops/x")
	l.expectOutput(0, "deleted the revocation of user", "", "delete", "revocation", "user:laptops/x")
}

func TestRevokeDeviceAcceptsCommonSerialNumberFormats(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithDevices(t, "eu-west")
	px := mesh.AddNode("px", "proxy")
	l := addLaptops(newCommandLine(t, mesh))

	// A common name that looks like a number is taken literally.
	l.expectOutput(0, "blocked device laptops/0a:1b", "", "revoke", "device", "laptops/0A:1B", "--block", "--wait")
	l.wantNoNewSession(px, "0A:1B", "77")
	px.Serves(l.connect(px, "a1b", "78", time.Hour).Session, http.StatusOK)
	l.expectOutput(1, "no revocation", "", "delete", "revocation", "laptops/a1b")

	// Release 0.4 also stored a serial number exactly as it was typed.
	mesh.Apply(fmt.Sprintf("{kind: DeviceAuthority, name: laptops, id: serial, ca: %q}", l.ca.PEM()))
	l.wantNoNewSession(px, "a1b", "a1b")

	for _, printed := range []string{"serial=0A1B", "\u200e0a 1b", "Serial Number:\n 0a:1b", "2587 (0xa1b)"} {
		l.expectOutput(0, "blocked device laptops/a1b", "", "revoke", "device", "laptops/"+printed, "--block", "--wait")
		l.wantNoNewSession(px, "a1b", "a1b")
		l.expectOutput(0, "deleted the revocation of device", "", "delete", "revocation", "laptops/0a-1b", "--wait")
		px.Serves(l.connect(px, "a1b", "a1b", time.Hour).Session, http.StatusOK)
	}
	l.expectOutput(0, "not a hexadecimal serial number", "", "revoke", "device", "laptops/C02XK1")

	lost, other := l.connect(px, "c2d", "c2d", time.Hour), l.connect(px, "c2e", "c2e", time.Hour)
	mesh.Cut("eu-west")
	l.expectOutput(4, "the signed revocation was sent", "", "revoke", "device", "laptops/0c:2d", "--block",
		"--address", px.API())
	l.wantEnded(lost, other)
}

func TestRevokeDeviceWorksWithoutLeader(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithDevices(t, "eu-west")
	px := mesh.AddNode("px", "proxy")
	l := addLaptops(newCommandLine(t, mesh))
	lost, other := l.connect(px, "C02XK1", "1a", time.Hour), l.connect(px, "C02XK2", "2b", time.Hour)

	mesh.Cut("eu-west")
	l.expectOutput(4, "device laptops/c02xk1: the signed revocation was sent", "", "revoke", "device", "laptops/C02XK1",
		"--block", "--address", px.API())
	l.wantEnded(lost, other)

	mesh.Heal("eu-west")
	mesh.Eventually("the leader has committed the block", func() bool {
		all := mesh.Revocations()
		return len(all) == 1 && all[0].Revision != nil && all[0].Revocation.Block
	})
}

func TestSessionEndsWhenDeviceCertificateIsRevokedOrExpires(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithDevices(t, "eu-west")
	px := mesh.AddNode("px", "proxy")
	l := addLaptops(newCommandLine(t, mesh))
	revoked, expires, other := l.connect(px, "C1", "1a", time.Hour), l.connect(px, "C2", "2b", 5*time.Minute),
		l.connect(px, "C3", "3c", time.Hour)

	l.publish(time.Hour, big.NewInt(0x1a))
	mesh.Drift(time.Minute)
	l.wantEnded(revoked, expires, other)
	l.wantNoNewSession(px, "C1", "1a")

	mesh.Drift(6 * time.Minute)
	l.wantEnded(expires, other)
}

func deviceOutages() []outage {
	return []outage{
		{name: "the revocation list of devices is out of date", route: "billing",
			causes: []string{"device_crl new device checks for laptops fail"},
			setUp: func(s *meshFixture) injectedFault {
				l := addLaptops(s.commandLine)
				return injectedFault{
					served: func() bool {
						v := l.view()
						return v.AdmitsDevice(l.device(v, "C1", "1a", time.Hour), s.mesh.Now()) == nil
					},
					breaks: func() {
						l.publish(0)
						l.apply()
					},
					repairs: func() { l.publish(time.Hour) },
				}
			}},
	}
}

func TestDeviceBlockCanBeRepeatedUnderFutureAuthority(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	line := addLaptops(newCommandLine(t, nodetest.StartWithDevices(t, "eu-west")))
	line.expectOutput(1, "there is no DeviceAuthority", "", "revoke", "device", "managed/c02", "--block")

	line.expectOutput(0, "blocked device", "", "revoke", "device", "laptops/c02", "--block")
	line.expectOutput(0, "blocked device managed/c02", "", "revoke", "device", "managed/c02", "--block")
}
