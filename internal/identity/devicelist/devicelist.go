// Package devicelist derives the list of managed devices from sign-ins and blocks, for the CLI and the
// console. The mesh keeps no device inventory, and this list never decides whether a device is admitted.
package devicelist

import (
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Device is a known device. Its JSON is an item of "iapmesh get devices -o json".
type Device struct {
	Name       string    `json:"name"` // AUTHORITY/ID
	Blocked    bool      `json:"blocked"`
	Users      []string  `json:"users,omitempty"`
	Sessions   int       `json:"sessions"`
	SignedInAt time.Time `json:"signed_in_at,omitzero"`
	Serial     string    `json:"serial,omitempty"` // of the certificate at the last sign-in
}

// Index collects devices. Add all sign-ins before the blocks.
type Index struct {
	byName map[string]*Device // in lower case, because device IDs are case-insensitive
	users  map[deviceUser]bool
}

type deviceUser struct {
	device *Device
	user   string
}

// New returns an empty Index.
func New() *Index { return &Index{byName: map[string]*Device{}, users: map[deviceUser]bool{}} }

func (x *Index) add(name string) *Device {
	key := strings.ToLower(name)
	if x.byName[key] == nil {
		x.byName[key] = &Device{Name: name}
	}
	return x.byName[key]
}

// AddSignIn records that a user signed in on a device. The caller counts the sessions.
func (x *Index) AddSignIn(device *iapmeshv1.Device, user string, at time.Time) *Device {
	d := x.add(device.Authority + "/" + device.Id)
	if key := (deviceUser{d, user}); !x.users[key] {
		x.users[key] = true
		d.Users = append(d.Users, user)
	}

	if at.After(d.SignedInAt) {
		d.SignedInAt, d.Serial = at, device.Serial
	}
	return d
}

// AddBlock marks a device as blocked, even if no one has signed in on it.
func (x *Index) AddBlock(name string) *Device {
	d := x.Find(name)
	if d == nil {
		d = x.add(name)
	}

	d.Blocked = true
	return d
}

// Find returns the device to which a revocation of AUTHORITY/ID applies, or nil. If a device's ID is its
// serial number, any spelling of that number matches.
func (x *Index) Find(name string) *Device {
	if d := x.byName[strings.ToLower(name)]; d != nil {
		return d
	}
	if d := x.byName[identity.SerialName(name)]; d != nil && strings.HasSuffix(d.Name, "/"+d.Serial) {
		return d
	}
	return nil
}

// Sorted returns all devices by name. The result is never nil.
func (x *Index) Sorted() []*Device {
	all := make([]*Device, 0, len(x.byName))
	for _, key := range slices.Sorted(maps.Keys(x.byName)) {
		all = append(all, x.byName[key])
	}
	return all
}
