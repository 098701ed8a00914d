package control_test

import (
	"context"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"errors"
	"fmt"
	"math/big"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/dev/mdm"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/leader/devicecrl"
	"github.com/iapmesh/iapmesh/node/control/restore"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const onDevice = iapmeshv1.RevokeTarget_REVOKE_TARGET_DEVICE

// addLaptops applies the DeviceAuthority laptops with a new CA.
func (w *fixture) addLaptops(crlURLs ...string) *mdm.CA {
	w.t.Helper()
	ca, err := mdm.New("Laptops")
	must.Do(w.t, err)
	w.applyLaptops(ca, crlURLs...)
	return ca
}

func (w *fixture) applyLaptops(ca *mdm.CA, crlURLs ...string) {
	w.t.Helper()
	lists := ""
	if len(crlURLs) > 0 {
		lists = `, crl_url: ["` + strings.Join(crlURLs, `", "`) + `"]`
	}
	w.applyConfirmed("admin/ana", apply(w.t, fmt.Sprintf(`
{kind: Settings, name: mesh, issuer: "https://auth.example.com", sign_in_host: auth.example.com,
 device_url: "https://device.example.com"}
---
{kind: DeviceAuthority, name: laptops, ca: %q%s}`, ca.PEM(), lists)))
}

// refusesDevice reports whether a session of ana is revoked, given its device ID in laptops and the
// revision at which it was issued.
func (w *fixture) refusesDevice(id string, minted revision.Revision) bool {
	who := &identity.Identity{Subject: "okta/ana", Device: &identity.Device{Authority: "laptops", ID: id}}
	return w.view().Keyring.RevocationOf(who, "sid", minted) != nil
}

func TestDeviceRevocationEndsOldSessionsAndBlockRefusesNewOnes(t *testing.T) {
	t.Parallel()
	w := startRegions(t)
	w.addLaptops()

	before := w.view().Revision
	at, err := w.revoke(onDevice, "laptops/c02XK1", false)
	must.Do(t, err)
	if !w.refusesDevice("C02XK1", before) || w.refusesDevice("C02XK1", at) || w.refusesDevice("C02XK2", before) ||
		w.view().Keyring.RevocationOf(&identity.Identity{Subject: "okta/ana"}, "sid", before) != nil {
		t.Error("after revoking a device, want its earlier sessions refused and no others")
	}

	must.Do(t, errOf2(w.revoke(onDevice, "laptops/C02XK1", true)))
	must.Do(t, errOf2(w.revoke(onDevice, "laptops/C02XK1", false)))
	if !w.refusesDevice("C02XK1", w.view().Revision) {
		t.Error("a new session on a blocked device is accepted, want it refused")
	}

	must.Do(t, errOf2(w.Provision.Lift(t.Context(), "admin/ana", keyring.RevokeDevice, "laptops/C02XK1")))
	if w.refusesDevice("C02XK1", w.view().Revision) || !w.refusesDevice("C02XK1", at) {
		t.Error("after the lift, want only the earlier sessions refused")
	}

	for _, name := range []string{"C02XK1", "laptops/", "laptops/a\nb", "laptops/" + strings.Repeat("x", 401)} {
		wantKind(t, name, errOf2(w.revoke(onDevice, name, false)), fault.Invalid, "")
	}
}

func TestDeviceRevocationReportsEndedSessions(t *testing.T) {
	t.Parallel()
	w := startRegions(t)
	w.addLaptops()
	w.Provision.SignedInOn = func(_ context.Context, v *state.View, device string) ([]identity.Identity, error) {
		ana := identity.Identity{Subject: "okta/1", Email: "ana@example.com"}
		switch {
		case device == "laptops/broken":
			return nil, errors.New("the disk hangs")
		case device == "laptops/c1" && v.Keyring.Revocations[keyring.RevokeDevice][device] == nil:
			return []identity.Identity{{Subject: "okta/2"}, ana, ana}, nil
		}
		return nil, nil
	}

	revoke := func(device string) (*iapmeshv1.RevokeResponse, error) {
		return w.revocations.Revoke(txn.WithCaller(t.Context(), "admin/ana"),
			&iapmeshv1.RevokeRequest{Target: onDevice, Value: device})
	}
	resp, err := revoke("laptops/C1")
	must.Do(t, err)
	if resp.Ended.GetCount() != 3 || !slices.Equal(resp.Ended.Users, []string{"ana@example.com", "okta/2"}) ||
		len(resp.Warnings) > 0 {
		t.Errorf("Revoke = %v, want three ended sessions of two users and no warnings", resp)
	}

	for device, want := range map[string]string{"laptops/c2": "no current session uses", "laptops/broken": "the disk hangs"} {
		resp, err := revoke(device)
		if err != nil || !strings.Contains(strings.Join(resp.Warnings, "\n"), want) {
			t.Errorf("Revoke(%s) = %v, %v; want the warning %q", device, resp, err, want)
		}
	}
	wantKind(t, "a misspelt authority", errOf2(revoke("laptop/c1")), fault.NotFound, `did you mean "laptops"`)
}

func TestDeviceBlockIsRecoveredFromDenialsAndRestores(t *testing.T) {
	t.Parallel()
	blockIt := func(w *fixture) { must.Do(w.t, errOf2(w.revoke(onDevice, "laptops/C1", true))) }
	restores := func(w *fixture, in restore.Input) {
		must.Do(w.t, errOf3(w.Restores.Restore(w.t.Context(), "admin/ana", w.signed(in))))
	}
	for name, happens := range map[string]func(w *fixture){
		"by a signed denial": func(w *fixture) {
			must.Do(w.t, w.Provision.CommitDenial(w.t.Context(), w.signedDenial(w.admin, keyring.DenyDevice, "laptops/c1", block)))
		},
		"from a node that has not forgotten it": func(w *fixture) {
			earlier := w.entries()
			blockIt(w)
			for _, d := range w.forget(earlier).Denials {
				must.Do(w.t, w.Provision.Deny(w.t.Context(), "leader", &d, nil))
			}
		},
		"after the restore of an older snapshot": func(w *fixture) {
			in := w.saved()
			blockIt(w)
			restores(w, in)
			if s := restore.Status(w.view()); s.Revoked.GetDevices() != 1 || len(s.Refused) != 1 {
				w.t.Errorf("restore status = %v, want it to list the device's block", s)
			}
		},
		"by the report of a node after a restore": func(w *fixture) {
			restores(w, w.saved())
			req := denialReport(w.t, w.firstNode.id(), w.firstNode.node, w.view().Revision.Epoch, [32]byte{1},
				keyring.Denial{Kind: keyring.DenyDevice, Value: "laptops/c1", Block: true, At: w.clock.now(), By: "admin/ana"})
			must.Do(w.t, errOf2(w.Restores.ReportDenials(w.t.Context(), req, [32]byte{1})))
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := startRegions(t)
			w.addLaptops()
			happens(w.fixture)
			if !w.refusesDevice("C1", w.view().Revision) {
				t.Error("the device is not blocked, want the block in force")
			}
		})
	}
}

const listURL, otherURL = "http://pki.invalid/a.crl", "http://pki.invalid/b.crl"

// pkiWorld is a leader whose DeviceAuthority laptops has a revocation list. Its fetcher runs only when the
// test calls advanceAndFetch.
type pkiWorld struct {
	*fixture
	ca      *mdm.CA
	fetcher *devicecrl.Fetcher
	lists   map[string][]byte // by URL
	samples *devicecrl.Samples
	fetches atomic.Int32
}

func startPKI(t *testing.T, urls ...string) *pkiWorld {
	t.Helper()
	w := &pkiWorld{fixture: startRegions(t).fixture, lists: map[string][]byte{}}
	w.ca = w.addLaptops(urls...)
	w.restart()
	return w
}

// restart replaces the fetcher and its samples, so that only the replicated state remains, as for a new
// leader.
func (w *pkiWorld) restart() {
	w.samples = new(devicecrl.Samples)
	w.fetcher = devicecrl.New(devicecrl.Config{Writer: w.Writer, Client: &http.Client{Transport: w},
		Samples: w.samples})
}

// RoundTrip acts as the CA's web server.
func (w *pkiWorld) RoundTrip(r *http.Request) (*http.Response, error) {
	w.fetches.Add(1)
	response := httptest.NewRecorder()
	list := w.lists[r.URL.String()]
	if list == nil {
		response.WriteHeader(http.StatusNotFound)
	}
	_, _ = response.Write(list)
	return response.Result(), nil
}

// publish signs a CRL that is valid for the next hour, and serves it at listURL.
func (w *pkiWorld) publish(number int64, serials ...int64) []byte {
	w.t.Helper()
	var revoked []*big.Int
	for _, serial := range serials {
		revoked = append(revoked, big.NewInt(serial))
	}
	list, err := w.ca.CRL(number, w.clock.now(), w.clock.now().Add(time.Hour), revoked...)
	must.Do(w.t, err)
	w.lists[listURL] = list
	return list
}

func (w *pkiWorld) advanceAndFetch(d time.Duration) {
	w.t.Helper()
	w.clock.advance(d)
	must.Do(w.t, w.fetcher.Round(w.t.Context()))
}

// wantDevice checks whether existing sessions of a device certificate stay valid, and whether the
// certificate passes a new device check.
func (w *pkiWorld) wantDevice(serial string, holds, admitted bool) {
	w.t.Helper()
	v := w.view()
	d := &identity.Device{Authority: "laptops", ID: "c1", CA: v.Config.DeviceCAs[0].Fingerprint, Serial: serial}
	session, check := v.DeviceHolds(d), v.AdmitsDevice(d, w.clock.now())
	if (session == nil) != holds || (check == nil) != admitted {
		w.t.Fatalf("serial number %s: existing session gives error %v and a new check gives %v; want valid = %t and admitted = %t",
			serial, session, check, holds, admitted)
	}
}

// wantWarning checks that there is exactly one warning and that it contains all the texts. Without texts,
// it checks that there is none.
func (w *pkiWorld) wantWarning(texts ...string) {
	w.t.Helper()
	got := w.fetcher.Warnings(w.view())
	if len(got) != min(len(texts), 1) ||
		slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(got[0].Text, text) }) {
		w.t.Fatalf("the warnings are %v, want %q", got, texts)
	}
}

func TestCRLIsFetchedAndEnforced(t *testing.T) {
	t.Parallel()
	w := startPKI(t, listURL)
	w.advanceAndFetch(0)
	w.wantDevice("1a", true, false)
	w.wantWarning("new device checks for laptops fail", "has no revocation list", "answers 404")

	w.publish(1, 0xb2)
	w.advanceAndFetch(devicecrl.RetryEvery)
	w.wantDevice("1a", true, true)
	w.wantDevice("b2", false, false)
	w.wantWarning()

	w.publish(2, 0xb2, 0x1a)
	w.advanceAndFetch(devicecrl.RetryEvery)
	if w.fetches.Load() != 2 {
		t.Errorf("fetches = %d, want 2, with none added before FetchEvery has passed", w.fetches.Load())
	}
	w.advanceAndFetch(devicecrl.FetchEvery)
	w.wantDevice("1a", false, false)
	w.wantDevice("100", true, true)
	if len(w.auditLog.with(audit.KindRevocation, "added", "1a")) != 1 {
		t.Error("no audit record names the new serial number")
	}

	w.applyLaptops(w.ca)
	w.wantDevice("1a", true, true)
	w.advanceAndFetch(0)
	if len(w.view().DeviceCRLs()) > 0 {
		t.Error("a CRL is still stored after crl_url was removed, want none")
	}
}

func TestCRLIsNeverReplacedByOlderCRLOrOneFromAnotherCA(t *testing.T) {
	t.Parallel()
	w := startPKI(t, listURL)
	olderDate := w.publish(9)
	w.clock.advance(time.Minute)
	lowerNumber := w.publish(2, 0x77, 0x78)
	w.publish(3, 0x1a)
	w.advanceAndFetch(0)

	stranger, err := mdm.New("Laptops")
	must.Do(t, err)
	foreign, err := stranger.CRL(10, w.clock.now().Add(time.Minute), w.clock.now().Add(time.Hour))
	must.Do(t, err)

	for _, tc := range []struct {
		list []byte
		says string
	}{{olderDate, "is older"}, {lowerNumber, "is older"}, {foreign, "is not signed by"}} {
		w.restart()
		w.lists[listURL] = tc.list
		w.advanceAndFetch(0)
		w.wantWarning()
		w.advanceAndFetch(devicecrl.WarnAfter)
		w.wantDevice("1a", false, false)
		w.wantDevice("77", true, true)
		w.wantWarning("is not receiving CRL updates", tc.says)
	}

	w.publish(1, 0x77) // the CA was restored from a backup
	w.advanceAndFetch(devicecrl.RetryEvery)
	w.wantDevice("77", false, false)
	w.wantWarning()
}

func TestExpiredCRLRefusesOnlyNewDeviceChecks(t *testing.T) {
	t.Parallel()
	w := startPKI(t, listURL)
	w.publish(1, 0xb2)
	w.advanceAndFetch(0)

	w.advanceAndFetch(time.Hour)
	w.wantDevice("1a", true, false)
	w.wantDevice("b2", false, false)

	w.restart()
	w.wantWarning("new device checks for laptops fail", "out of date")
	w.advanceAndFetch(0)

	w.publish(2, 0xb2)
	w.advanceAndFetch(devicecrl.RetryEvery)
	w.wantDevice("1a", true, true)
	w.wantWarning()
}

func TestCRLWithOnlyNewDatesIsRarelyCommitted(t *testing.T) {
	t.Parallel()
	w := startPKI(t, listURL)

	commits := map[revision.Revision]bool{}
	for number := range int64(14) {
		w.publish(number, 0xb2)
		w.advanceAndFetch(5 * time.Minute)
		w.wantDevice("1a", true, true)
		commits[w.written(state.PrefixDeviceCRL+w.view().Config.DeviceCAs[0].Fingerprint)] = true
	}
	if records := w.auditLog.with(audit.KindRevocation, "authority", "laptops"); len(commits) != 3 || len(records) != 1 {
		t.Errorf("got %d commits and %d audit records for 14 CRLs, want 3 and 1", len(commits), len(records))
	}
}

func TestPartitionedCRLRefusesNewDeviceChecks(t *testing.T) {
	t.Parallel()
	w := startPKI(t, listURL, otherURL)
	w.lists[otherURL] = w.publish(1, 0xb2) // the second URL mirrors the first
	w.advanceAndFetch(0)
	w.wantDevice("1a", true, true)

	for i, url := range []string{listURL, otherURL} {
		point := pkix.Extension{Id: asn1.ObjectIdentifier{2, 5, 29, 28}, Critical: true,
			Value: []byte{0x30, 7, 0xa0, 5, 0xa0, 3, 0x86, 1, 'a' + byte(i)}}
		list, err := w.ca.SignCRL(x509.RevocationList{Number: big.NewInt(2), ThisUpdate: w.clock.now(),
			NextUpdate: w.clock.now().Add(time.Hour), ExtraExtensions: []pkix.Extension{point}})
		must.Do(t, err)
		w.lists[url] = list
	}

	for range 2 {
		w.advanceAndFetch(devicecrl.FetchEvery)
		w.wantDevice("1a", true, false)
		w.wantDevice("b2", false, false)
		w.wantWarning("divided")
		delete(w.lists, otherURL)
	}
}
