// Package devicelist derives the list of managed devices from sign-ins and blocks, for the CLI and the
// console. The mesh keeps no device inventory, and this list never decides whether a device is admitted.
package devicelist

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Device is a known device. Its JSON encoding is one element in the output of "iapmesh get devices -o json".
type Device struct {
	Name       string    `json:"name"` // AUTHORITY/ID
	Blocked    bool      `json:"blocked"`
	Users      []string  `json:"users,omitempty"`
	Sessions   int       `json:"sessions"`
	SignedInAt time.Time `json:"signed_in_at,omitzero"`
	Serial     string    `json:"serial,omitempty"` // serial number of the certificate used at the last sign-in
}

// Index collects devices. Add all sign-ins before the blocks.
type Index struct {
	byKey   map[string]*entry
	entries []*entry
}

type entry struct {
	Device
	key string // the name in lower case, because device IDs are case-insensitive

	// first is the device's first user. Most devices have only one user, and do not need the next two fields.
	first  account
	others []account       // may contain duplicates
	listed map[string]bool // set of the names in Users
}

type account struct{ subject, email string }

// New returns an empty Index.
func New() *Index { return &Index{byKey: map[string]*entry{}} }

func (x *Index) add(name string) *entry {
	key := strings.ToLower(name)
	e := x.byKey[key]
	if e == nil {
		e = &entry{Device: Device{Name: name}, key: key}
		x.byKey[key], x.entries = e, append(x.entries, e)
	}
	return e
}

func (e *entry) addUser(a account) {
	name := cmp.Or(a.email, a.subject)
	switch {
	case len(e.Users) == 0:
		e.first, e.Users = a, []string{name}
		return
	case a == e.first:
		return
	case e.listed == nil:
		e.listed = map[string]bool{e.Users[0]: true}
	}

	e.others = append(e.others, a)
	if !e.listed[name] {
		e.listed[name], e.Users = true, append(e.Users, name)
	}
}

// SignIn is a user's current session or last sign-in.
type SignIn struct {
	Device         *iapmeshv1.Device // nil if the device is not managed
	Subject, Email string
	At             time.Time
	Current        bool // true for a current session
}

// AddSessions records users' current sessions.
func (x *Index) AddSessions(sessions []*iapmeshv1.SessionStatus) {
	for _, s := range sessions {
		x.AddSignIn(SignIn{s.Device, s.Subject, s.Email, s.SignedInAt.AsTime(), true})
	}
}

// AddSignIn records a sign-in, unless it has no device.
func (x *Index) AddSignIn(s SignIn) {
	if s.Device == nil {
		return
	}

	d := x.add(s.Device.Authority + "/" + s.Device.Id)
	d.addUser(account{s.Subject, s.Email})

	if s.Current {
		d.Sessions++
	}
	if s.At.After(d.SignedInAt) {
		d.SignedInAt, d.Serial = s.At, s.Device.Serial
	}
}

// UsedBy returns the devices on which the user with this account ID or email address signed in, sorted by
// name.
func (x *Index) UsedBy(user string) []*Device {
	matches := func(a account) bool { return a.subject == user || strings.EqualFold(a.email, user) }

	var found []*entry
	for _, e := range x.entries {
		if matches(e.first) || slices.ContainsFunc(e.others, matches) {
			found = append(found, e)
		}
	}
	return sortByName(found)
}

// AddBlock marks a device as blocked, even if no one has signed in on it.
func (x *Index) AddBlock(name string) *Device {
	d := x.Find(name)
	if d == nil {
		d = &x.add(name).Device
	}

	d.Blocked = true
	return d
}

// Find returns the device to which a revocation of AUTHORITY/ID applies, or nil. If a device's ID is its
// serial number, any spelling of that number matches.
func (x *Index) Find(name string) *Device {
	if e := x.byKey[strings.ToLower(name)]; e != nil {
		return &e.Device
	}
	if e := x.byKey[identity.SerialName(name)]; e != nil && strings.HasSuffix(e.Name, "/"+e.Serial) {
		return &e.Device
	}
	return nil
}

// Sorted returns all devices, sorted by name. The result is never nil.
func (x *Index) Sorted() []*Device { return sortByName(x.entries) }

func sortByName(entries []*entry) []*Device {
	slices.SortFunc(entries, func(a, b *entry) int { return strings.Compare(a.key, b.key) })

	devices := make([]*Device, len(entries))
	for i, e := range entries {
		devices[i] = &e.Device
	}
	return devices
}
