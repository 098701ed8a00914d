package state

import (
	"bytes"
	"fmt"
	"math/big"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// PutDeviceCRL encodes the revocation list of a CA.
func PutDeviceCRL(l *iapmeshv1.DeviceCRL) store.Entry { return put(PrefixDeviceCRL+l.Ca, l) }

// DeviceCRLs returns the device CRLs, keyed by CA fingerprint. Callers must not modify the result.
func (v *View) DeviceCRLs() map[string]*iapmeshv1.DeviceCRL {
	return v.deviceCRLs
}

// DeviceHolds returns Denied if sessions bound to device d are no longer valid. It returns nil if they are
// valid or d is nil. It applies a CRL even if the CRL is out of date. It checks neither expiry nor
// revocations by administrators; see keyring.Snapshot.RevocationOf for those revocations.
func (v *View) DeviceHolds(d *identity.Device) error {
	if d == nil {
		return nil
	}
	ca := v.Config.DeviceCAOf(d)
	if ca == nil {
		return fault.New(fault.Denied, "device %s: no DeviceAuthority of this name has its CA any more", d.Name())
	}
	if len(ca.Authority.CRLURL) > 0 && listed(v.DeviceCRLs()[d.CA], d.Serial) {
		return fault.New(fault.Denied, "device %s: its CA has revoked its certificate, with serial number %s",
			d.Name(), d.Serial)
	}
	return nil
}

// AdmitsDevice is like DeviceHolds, for a new device check. If the device's authority has a crl_url, it also
// requires an up-to-date CRL from the device's CA, and returns Unavailable if there is none.
func (v *View) AdmitsDevice(d *identity.Device, now time.Time) error {
	err := v.DeviceHolds(d)
	if err != nil || d == nil {
		return err
	}
	if err := v.CheckDeviceCRL(v.Config.DeviceCAOf(d), now); err != nil {
		return fmt.Errorf("device %s: %w", d.Name(), err)
	}
	return nil
}

// CheckDeviceCRL returns Unavailable if the CA's CRL is missing, partial or out of date, in which case none
// of its devices pass a new check. It returns nil if the CA's authority has no crl_url.
func (v *View) CheckDeviceCRL(ca *resource.DeviceCA, now time.Time) error {
	switch l, name := v.DeviceCRLs()[ca.Fingerprint], &ca.Certificate.Subject; {
	case len(ca.Authority.CRLURL) == 0:
	case l == nil:
		return fault.New(fault.Unavailable, "the mesh has no revocation list of the CA %.100q", name)
	case l.Partitioned:
		return fault.New(fault.Unavailable, "the revocation list of the CA %.100q is divided into several "+
			"parts, and the mesh needs a complete one", name)
	case !now.Before(Time(l.NextUpdate)):
		return fault.New(fault.Unavailable, "the revocation list of the CA %.100q is out of date since %s", name,
			phrase.Time(Time(l.NextUpdate)))
	}
	return nil
}

// listed reports whether a CRL, which may be nil, contains a serial number. A malformed serial number is
// treated as listed.
func listed(l *iapmeshv1.DeviceCRL, serial string) bool {
	if len(l.GetSerials()) == 0 {
		return false
	}
	n, ok := new(big.Int).SetString(serial, 16)
	if !ok {
		return true
	}
	_, found := slices.BinarySearchFunc(l.Serials, n.Bytes(), bytes.Compare)
	return found
}
