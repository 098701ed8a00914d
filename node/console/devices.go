package console

import (
	"cmp"
	"context"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity/devicelist"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/internal/adminsession"
	"github.com/iapmesh/iapmesh/node/internal/directory"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// knownDevices are the managed devices that this node knows about.
type knownDevices struct {
	*devicelist.Index
	blocks map[*devicelist.Device]*keyring.Revocation

	user   string                      // an account ID or email address; may be empty
	ofUser map[*devicelist.Device]bool // the devices on which that user signed in
}

func (k *knownDevices) add(device *iapmeshv1.Device, subject, email string, at time.Time) *devicelist.Device {
	d := k.AddSignIn(device, cmp.Or(email, subject), at)
	if k.user != "" && (subject == k.user || strings.EqualFold(email, k.user)) {
		k.ofUser[d] = true
	}
	return d
}

func (k *knownDevices) addSessions(ctx context.Context, from signIns) error {
	ctx, cancel := context.WithTimeout(ctx, changeWithin) // etcd may not answer
	defer cancel()

	req := new(iapmeshv1.ListSessionsRequest)
	for {
		resp, err := from.ListSessions(ctx, req)
		if err != nil {
			return err
		}
		for _, s := range resp.Sessions {
			if s.Device != nil {
				k.add(s.Device, s.Subject, s.Email, s.SignedInAt.AsTime()).Sessions++
			}
		}

		if resp.NextPageToken == "" {
			return nil
		}
		req.PageToken = resp.NextPageToken
	}
}

// loadDevices reads only this node's data, so it needs no leader.
func (v *visit) loadDevices(user string) (*knownDevices, error) {
	k := &knownDevices{Index: devicelist.New(), blocks: map[*devicelist.Device]*keyring.Revocation{},
		user: user, ofUser: map[*devicelist.Device]bool{}}
	if err := k.addSessions(v.r.Context(), v.cfg.SignIns); err != nil {
		return nil, err
	}

	for _, s := range v.view.AdminSessions() {
		if _, err := adminsession.Check(v.view, s, v.cfg.Now()); err == nil && s.Device != nil {
			k.add(s.Device, s.Subject, s.Email, s.CreatedAt.AsTime()).Sessions++
		}
	}

	// Console sessions are not stored, but they count as their users' last sign-ins.
	users, err := v.Directory(v.r.Context())
	if err != nil {
		return nil, err
	}
	for _, e := range users.All() {
		if e.Device != nil {
			k.add(e.Device, e.Subject, e.Email, e.SignedInAt())
		}
	}

	for name, r := range v.view.Keyring.Revocations[keyring.RevokeDevice] {
		if r.Block {
			k.blocks[k.AddBlock(name)] = r
		}
	}
	return k, nil
}

type deviceListPage struct {
	Query, User  string
	Devices      *table
	HasAuthority bool
	Needs        string

	Typed, Error string // of the form that blocks a device by name
}

func (v *visit) deviceList() (*screen, error) {
	data := deviceListPage{Query: strings.TrimSpace(v.r.URL.Query().Get("q")), User: v.userFilter(),
		HasAuthority: len(v.view.Config.DeviceAuthorities) > 0,
		Devices: &table{ID: "devices", Columns: []string{"Device", "State", "Users", "Last sign-in", ""},
			Empty: "No devices found. A device appears here when a user signs in with its certificate."}}
	if !v.may(keyring.Operator) {
		data.Needs = v.needs(keyring.Operator, "block and unblock devices")
	}

	data.Typed = v.deviceToBlock()
	if _, err := v.authorityOf(data.Typed); data.Typed != "" && err != nil {
		data.Error = sentence(err.Error())
	}

	known, err := v.loadDevices(data.User)
	if err != nil {
		return nil, err
	}
	devices := slices.DeleteFunc(known.Sorted(), func(d *devicelist.Device) bool {
		return data.User != "" && !known.ofUser[d]
	})
	total, search, named := len(devices), directory.NewSearch(data.Query), known.Find(data.Query)
	devices = slices.DeleteFunc(devices, func(d *devicelist.Device) bool {
		return d != named && !search.In(d.Name, d.Users...)
	})

	shown, pages := pageOf(v, "skip", devices)
	data.Devices.Pages = pages
	for _, d := range shown {
		v.addListedDevice(data.Devices, d, known.blocks[d])
	}

	s := &screen{Section: "Sessions", Title: "Devices", Data: data, Command: "iapmesh get devices",
		Heading: searchResultHeading(len(devices), total, "device", data.Query),
		Lead:    "Managed devices seen in a current session or at a user's last sign-in, and blocked devices."}
	if data.User != "" {
		name := v.userCell(data.User).Text
		s.Heading = printable(name) + " has " + count(total, "device")
		s.Command += " " + argument(name)
	}
	return s, nil
}

func (v *visit) addListedDevice(t *table, d *devicelist.Device, block *keyring.Revocation) {
	name, now := url.QueryEscape(d.Name), v.cfg.Now()

	// A device without a session may have an expired certificate, so it is not called active.
	status := cell{State: off, Text: "Seen"}
	button := &action{URL: "/devices/block?device=" + name, Class: dangerous, Text: "Block…"}
	switch {
	case block != nil:
		status = cell{State: bad, Text: "Blocked", Wraps: true,
			Small: strings.TrimSuffix(when(block.At, now)+" by "+v.forPeople(block.By)+": "+block.Reason, ": ")}
		button = &action{URL: v.link(), Do: "unblock", Value: block.Value, Class: "quiet", Text: "Unblock"}
	case d.Sessions > 0:
		status = cell{State: good, Text: "Signed in", Small: count(d.Sessions, "session")}
	}
	button.Hidden = printable(d.Name)
	if !v.may(keyring.Operator) {
		button = nil
	}

	users, signedIn := cell{Text: cmp.Or(list(d.Users), "Unknown")}, cell{Text: "Unknown"}
	if len(d.Users) == 1 {
		users.Link = userLink(d.Users[0])
	}
	if !d.SignedInAt.IsZero() {
		signedIn.Text = when(d.SignedInAt, now)
	}
	t.add(cell{Text: d.Name, Small: "Audit log", SmallLink: "/audit?device=" + name + "&from=168h"},
		status, users, signedIn, cell{Action: button})
}

// deviceToBlock returns the AUTHORITY/ID that the request names.
func (v *visit) deviceToBlock() string {
	return strings.ToValidUTF8(strings.TrimSpace(v.r.URL.Query().Get("device")), "\uFFFD")
}

// authorityOf returns the authority of the device named AUTHORITY/ID.
func (v *visit) authorityOf(device string) (*resource.DeviceAuthority, error) {
	value, err := keyring.DeviceValue(device)
	if err != nil {
		return nil, err
	}

	name, _, _ := strings.Cut(value, "/")
	if authority := v.view.Config.DeviceAuthorities[name]; authority != nil {
		return authority, nil
	}
	return nil, fault.New(fault.NotFound, "there is no DeviceAuthority %q, so its devices cannot sign in. "+
		"Check the spelling of the device's name", name)
}

func (v *visit) confirmDeviceBlock() (*screen, error) {
	name := v.deviceToBlock()
	authority, err := v.authorityOf(name)
	if err != nil { // the list shows the error beside its field
		return nil, elsewhere("/devices?device=" + url.QueryEscape(name))
	}

	known, err := v.loadDevices("")
	if err != nil {
		return nil, err
	}
	d := cmp.Or(known.Find(name), &devicelist.Device{Name: name})

	w := v.wayToBlockDevice(d)
	if authority.ID == resource.DeviceBySerial {
		w.Effects = append(w.Effects, cell{State: warning, Text: "Its ID is its certificate's serial number, so " +
			"a renewed certificate escapes the block. Also remove the device from your MDM."})
	}

	data := ways{URL: v.link(), Reason: v.reason(), Ways: []way{w},
		Back: cell{Text: "Cancel", Link: "/devices"}}
	if !v.may(keyring.Operator) {
		data.Needs, data.Ways[0].Button = v.needs(keyring.Operator, "block devices"), nil
	}

	title := "Block " + printable(d.Name)
	return &screen{Section: "Sessions", Title: title, Heading: title + "?", Data: data,
		Lead:    "Nothing has been changed yet.",
		Command: "iapmesh revoke device --block --wait " + argument(d.Name)}, nil
}

func (v *visit) wayToBlockDevice(d *devicelist.Device) way {
	w := way{Title: "The device " + printable(d.Name),
		Button: &action{Do: "block", Class: final, Text: "Block the device"},
		Effects: []cell{
			{Text: "All sessions that presented its certificate end in every region, including administrators' " +
				"sessions. Their open connections are closed."},
			{Text: "It fails every device check until it is unblocked."},
			{State: warning, Text: "Sessions that did not present the certificate remain active, even on this " +
				"device. If it is lost or stolen, also end its users' sessions."},
		}}

	switch {
	case d.Blocked:
		w.For = "This device is already blocked."
	case len(d.Users) == 0:
		w.For = "No known sign-in used this device. Check its ID: a misspelled ID blocks nothing."
	default:
		w.For = "Used by " + printable(list(d.Users)) + ", most recently " + on(d.SignedInAt, v.cfg.Now()) + "."
	}
	if d.Sessions > 0 {
		w.Button.Text += ", end " + count(d.Sessions, "session")
	}

	if strings.EqualFold(v.session.Device.Name(), d.Name) {
		w.Button.Text = "Block your own device"
		w.Effects = append(w.Effects, cell{State: bad, Text: "You are signed in on this device. You will lose " +
			"access to the console from it."})
	}
	return w
}

func (v *visit) blockDevice() (string, error) {
	if v.r.PostFormValue("do") != "block" {
		return "", errNoSuchButton
	}

	resp, err := v.revoke(&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_DEVICE,
		Value: v.deviceToBlock(), Block: true, Reason: v.reason()})
	return after("/devices?q="+url.QueryEscape(resp.GetResolved()), resp.GetRollout()), err
}

func (v *visit) unblockDevice() (string, error) {
	if v.r.PostFormValue("do") != "unblock" {
		return "", errNoSuchButton
	}

	resp, err := ask(v, iapmeshv1.NewRevocationServiceClient, iapmeshv1.RevocationServiceClient.LiftRevocation,
		&iapmeshv1.LiftRevocationRequest{Kind: iapmeshv1.RevocationKind_REVOCATION_KIND_DEVICE,
			Value: v.r.PostFormValue("value")})
	return after(v.link(), resp.GetRollout()), err
}
