package keyring

import (
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/text/names"
)

// DeviceValue returns the value of the revocation of a device that is named AUTHORITY/ID. It is in lower
// case: an MDM may show an id in another case than the certificate has, and that must let nobody in. Its
// error is Invalid.
func DeviceValue(name string) (string, error) {
	authority, id, _ := strings.Cut(name, "/")
	authority = strings.ToLower(authority)
	if id == "" || names.Valid("authority", authority) != nil {
		return "", fault.New(fault.Invalid, "device %.80q: expected AUTHORITY/ID, such as laptops/C02XK1", name)
	}
	if err := validText("device id", id, 2*identity.MaxDeviceID); err != nil { // lower case can be longer
		return "", err
	}
	return strings.ToLower(name), nil
}

// validDeviceValue refuses a value that would match no device.
func validDeviceValue(value string) error {
	want, err := DeviceValue(value)
	if err == nil && want != value {
		return fault.New(fault.Invalid, "device %.80q: must be in lower case", value)
	}
	return err
}

// deviceRevocation returns the revocation that refuses a session with a device, minted at a revision; nil if
// none does.
func (s *Snapshot) deviceRevocation(d *identity.Device, minted revision.Revision) *Revocation {
	if d == nil || len(s.Revocations[RevokeDevice]) == 0 {
		return nil
	}

	name := strings.ToLower(d.Name())
	if r := s.Revocations[RevokeDevice][name]; s.ends(r, minted) {
		return r
	}
	if d.ID != d.Serial { // other ids are compared literally, even if they look like numbers
		return nil
	}

	for _, r := range s.bySerial[name] {
		if s.ends(r, minted) {
			return r
		}
	}
	return nil
}

// indexSerials indexes the device revocations that spell a serial number as some tool prints it. The leader
// normalizes new revocations, but not signed denials or the revocations stored by release 0.4.
func indexSerials(revocations map[string]*Revocation) map[string][]*Revocation {
	bySerial := map[string][]*Revocation{}
	for value, r := range revocations {
		if name := identity.SerialName(value); name != "" && name != value {
			bySerial[name] = append(bySerial[name], r)
		}
	}
	return bySerial
}

// RevocationKind is the kind of record by which the mesh refuses a session, a user or a device; false for all
// else, which is never lifted.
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

// NoRevocations returns an empty map for each kind of revocation that this program knows.
func NoRevocations() map[RevocationKind]map[string]*Revocation {
	return map[RevocationKind]map[string]*Revocation{RevokeSession: {}, RevokeSubject: {}, RevokeDevice: {}}
}
