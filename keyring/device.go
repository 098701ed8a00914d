package keyring

import (
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/text/names"
)

// DeviceValue returns the Revocation.Value for a device name of the form AUTHORITY/ID, or an Invalid error.
// The value is lowercase, because an MDM may show an ID in a different case than the certificate uses, and
// the mismatch must not let a revoked device in.
func DeviceValue(name string) (string, error) {
	authority, id, _ := strings.Cut(name, "/")
	authority = strings.ToLower(authority)
	if id == "" || names.Valid("authority", authority) != nil {
		return "", fault.New(fault.Invalid, "device %.80q: expected AUTHORITY/ID, such as laptops/C02XK1", name)
	}
	// Lowercasing can increase an ID's length in bytes, so allow twice the limit.
	if err := validText("device id", id, 2*identity.MaxDeviceID); err != nil {
		return "", err
	}
	return strings.ToLower(name), nil
}

// validDeviceValue returns an error if a revocation with this value could never match a device.
func validDeviceValue(value string) error {
	want, err := DeviceValue(value)
	if err == nil && want != value {
		return fault.New(fault.Invalid, "device %.80q: must be in lower case", value)
	}
	return err
}

// deviceRevocation returns the revocation of device d that refuses a session issued at revision minted, or
// nil if there is none.
func (s *Snapshot) deviceRevocation(d *identity.Device, minted revision.Revision) *Revocation {
	if d == nil || len(s.Revocations[RevokeDevice]) == 0 {
		return nil
	}

	name := strings.ToLower(d.Name())
	if r := s.Revocations[RevokeDevice][name]; s.invalidates(r, minted) {
		return r
	}
	// Only serial numbers are normalized. Other IDs are compared literally, even if they look like numbers.
	if d.ID != d.Serial {
		return nil
	}

	for _, r := range s.bySerial[name] {
		if s.invalidates(r, minted) {
			return r
		}
	}
	return nil
}

// indexSerials indexes, by normalized name, the device revocations whose serial number is written in a
// nonstandard format. The leader normalizes new revocations, but not signed denials or the revocations stored
// by release 0.4.
func indexSerials(revocations map[string]*Revocation) map[string][]*Revocation {
	bySerial := map[string][]*Revocation{}
	for value, r := range revocations {
		if name := identity.SerialName(value); name != "" && name != value {
			bySerial[name] = append(bySerial[name], r)
		}
	}
	return bySerial
}

// RevocationKind returns the kind of revocation that corresponds to a denial of a session, user or device. It
// returns false for all other denial kinds, which can never be lifted.
func (k DenialKind) RevocationKind() (RevocationKind, bool) {
	switch k {
	case DenySession:
		return RevokeSession, true
	case DenySubject:
		return RevokeSubject, true
	case DenyDevice:
		return RevokeDevice, true
	}
	return "", false
}

// NoRevocations returns an empty map for each revocation kind that this version supports.
func NoRevocations() map[RevocationKind]map[string]*Revocation {
	return map[RevocationKind]map[string]*Revocation{RevokeSession: {}, RevokeSubject: {}, RevokeDevice: {}}
}
