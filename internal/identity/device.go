package identity

import (
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Size limits for the fields of a Device, in bytes.
const (
	MaxDeviceID  = 200
	MaxSerial    = 64 // hexadecimal digits; RFC 5280 allows 40
	maxAuthority = 128
)

// Device is a managed device whose client certificate a browser presented. It is shared and must not be
// modified.
type Device struct {
	Authority string `json:"authority"` // the name of the DeviceAuthority
	ID        string `json:"id"`        // the certificate field that the DeviceAuthority selects
	CA        string `json:"ca"`        // SHA-256 of the issuer's public key, in hexadecimal
	Serial    string `json:"serial"`    // certificate serial number, in hex without leading zeros
	// Until is when the certificate or its CA expires. No session with this device lasts longer.
	Until time.Time `json:"until"`
}

// Name returns the name that administrators use for the device, such as "laptops/C02XK1". It returns "" if d
// is nil.
func (d *Device) Name() string {
	if d == nil {
		return ""
	}
	return d.Authority + "/" + d.ID
}

// Validate returns an error if a field is missing, too long or contains control characters. A nil Device is
// valid.
func (d *Device) Validate() error {
	if d == nil {
		return nil
	}

	for _, f := range []struct {
		name, value string
		max         int
	}{
		{"authority", d.Authority, maxAuthority}, {"id", d.ID, MaxDeviceID}, {"CA", d.CA, 64},
		{"serial number", d.Serial, MaxSerial},
	} {
		if f.value == "" || len(f.value) > f.max || hasControl(f.value) {
			return fault.New(fault.Invalid, "device %.80q: its %s must be plain text of 1 to %d bytes", d.Name(),
				f.name, f.max)
		}
	}

	if d.Until.IsZero() {
		return fault.New(fault.Invalid, "device %.80q: its check has no end", d.Name())
	}
	return nil
}

// SignInDetail returns the audit record details for the identity's ACR and device. It returns nil if the
// identity has neither.
func (i Identity) SignInDetail() map[string]string {
	if len(i.ACR) == 0 && i.Device == nil {
		return nil
	}
	detail := map[string]string{}
	if len(i.ACR) > 0 {
		detail["acr"] = strings.Join(i.ACR, " ")
	}
	if d := i.Device; d != nil {
		detail["device"], detail["device_serial"] = d.Name(), d.Serial
	}
	return detail
}

// ReadSignInDetail is the inverse of [Identity.SignInDetail]. It restores only the device fields that audit
// records keep: the authority, ID and serial number.
func (i *Identity) ReadSignInDetail(detail map[string]string) {
	if classes := detail["acr"]; classes != "" {
		i.ACR = strings.Fields(classes)
	}
	if authority, id, ok := strings.Cut(detail["device"], "/"); ok {
		i.Device = &Device{Authority: authority, ID: id, Serial: detail["device_serial"]}
	}
}
