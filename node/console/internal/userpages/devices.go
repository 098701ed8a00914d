package userpages

import (
	"cmp"
	"context"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/devicelist"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/adminsession"
	"github.com/iapmesh/iapmesh/node/signin/directory"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// knownDevices are the managed devices that this node knows about.
type knownDevices struct {
	*devicelist.Index
	blocks map[*devicelist.Device]*keyring.Revocation
}

func (k *knownDevices) addSessions(ctx context.Context, from web.SignIns) error {
	ctx, cancel := context.WithTimeout(ctx, web.ChangeTimeout) // etcd may be unresponsive
	defer cancel()

	sessions, err := from.ScanSessions(ctx)
	if err != nil {
		return err
	}
	for e := range sessions {
		k.AddSignIn(devicelist.SignIn{Device: e.Device, Subject: e.Subject, Email: e.Email, At: e.SignedInAt(),
			Current: true})
	}
	return nil
}

// loadDevices builds the device index from this node's local data, so it works without a leader.
func loadDevices(r *web.Request) (*knownDevices, error) {
	k := &knownDevices{Index: devicelist.New(), blocks: map[*devicelist.Device]*keyring.Revocation{}}
	if err := k.addSessions(r.Context(), r.SignIns); err != nil {
		return nil, err
	}

	for _, s := range r.View.AdminSessions() {
		if _, err := adminsession.Check(r.View, s, r.Now()); err == nil {
			k.AddSignIn(devicelist.SignIn{Device: s.Device, Subject: s.Subject, Email: s.Email,
				At: s.CreatedAt.AsTime(), Current: true})
		}
	}

	// Also add the devices from the users' last sign-ins. Console sessions are not stored, so they appear only
	// there.
	users, err := r.Directory(r.Context())
	if err != nil {
		return nil, err
	}
	for _, e := range users.All() {
		k.AddSignIn(devicelist.SignIn{Device: e.Device, Subject: e.Subject, Email: e.Email, At: e.SignedInAt()})
	}

	for name, revocation := range r.View.Keyring.Revocations[keyring.RevokeDevice] {
		if revocation.Block {
			k.blocks[k.AddBlock(name)] = revocation
		}
	}
	return k, nil
}

type deviceListPage struct {
	Query, User  string
	Devices      *ui.Table
	HasAuthority bool
	Needs        string

	Typed, Error string // the input and error of the form that blocks a device by name
}

func showDevices(r *web.Request) (*web.Page, error) {
	data := deviceListPage{Query: strings.TrimSpace(r.URL.Query().Get("q")), User: userFilter(r),
		HasAuthority: len(r.View.Config.DeviceAuthorities) > 0,
		Needs:        r.RoleHint(keyring.Operator, "block and unblock devices"),
		Devices: &ui.Table{ID: "devices", Columns: []string{"Device", "State", "Users", "Last sign-in", ""},
			Empty: "No devices found. A device appears here when a user signs in with its certificate."}}

	data.Typed = deviceToBlock(r)
	if _, err := authorityOf(r, data.Typed); data.Typed != "" && err != nil {
		data.Error = ui.Sentence(err.Error())
	}

	known, err := loadDevices(r)
	if err != nil {
		return nil, err
	}

	var devices []*devicelist.Device
	if data.User == "" {
		devices = known.Sorted()
	} else {
		devices = known.UsedBy(data.User)
	}

	total, search, named := len(devices), directory.NewSearch(data.Query), known.Find(data.Query)
	devices = slices.DeleteFunc(devices, func(d *devicelist.Device) bool {
		return d != named && !search.In(d.Name, d.Users...)
	})

	shown, pages := web.Paginate(r, "skip", devices)
	data.Devices.Pages = pages
	for _, d := range shown {
		addListedDevice(r, data.Devices, d, known.blocks[d])
	}

	s := &web.Page{Section: "Users", Title: "Devices", Data: data, Command: "iapmesh get devices",
		Heading: searchResultHeading(len(devices), total, "device", data.Query),
		Lead:    "Managed devices seen in a current session or at a user's last sign-in, and blocked devices."}
	if data.User != "" {
		name := r.UserCell(data.User).Text
		s.Heading = escape.Lines(name) + " has " + ui.Count(total, "device")
		s.Command += " " + shell.Operand(name)
	}
	return s, nil
}

func addListedDevice(r *web.Request, t *ui.Table, d *devicelist.Device, block *keyring.Revocation) {
	name, now := url.QueryEscape(d.Name), r.Now()

	// A device without a session may have an expired certificate, so label it "Seen" rather than active.
	status := ui.Cell{State: ui.Off, Text: "Seen"}
	button := &ui.Action{URL: "/devices/block?device=" + name, Class: ui.DangerButton, Text: "Block…"}
	switch {
	case block != nil:
		status = ui.Cell{State: ui.Bad, Text: "Blocked", Wraps: true,
			Small: strings.TrimSuffix(ui.Time(block.At, now)+" by "+r.Humanize(block.By)+": "+block.Reason, ": ")}
		button = &ui.Action{URL: r.URLWith(), Do: "unblock", Value: block.Value, Class: "quiet", Text: "Unblock"}
	case d.Sessions > 0:
		status = ui.Cell{State: ui.OK, Text: "Signed in", Small: ui.Count(d.Sessions, "session")}
	}
	button.Hidden = escape.Lines(d.Name)
	if !r.HasRole(keyring.Operator) {
		button = nil
	}

	users, signedIn := ui.Cell{Text: cmp.Or(ui.List(d.Users), "Unknown")}, ui.Cell{Text: "Unknown"}
	if len(d.Users) == 1 {
		users.Link = ui.UserURL(d.Users[0])
	}
	if !d.SignedInAt.IsZero() {
		signedIn.Text = ui.Time(d.SignedInAt, now)
	}
	t.Add(ui.Cell{Text: d.Name, Small: "Audit log", SmallLink: "/audit?device=" + name + "&from=168h"},
		status, users, signedIn, ui.Cell{Action: button})
}

// deviceToBlock returns the request's "device" query parameter, which has the form AUTHORITY/ID.
func deviceToBlock(r *web.Request) string {
	return strings.ToValidUTF8(strings.TrimSpace(r.URL.Query().Get("device")), "\uFFFD")
}

// authorityOf returns the authority of the device named AUTHORITY/ID.
func authorityOf(r *web.Request, device string) (*resource.DeviceAuthority, error) {
	value, err := keyring.DeviceValue(device)
	if err != nil {
		return nil, err
	}

	name, _, _ := strings.Cut(value, "/")
	if authority := r.View.Config.DeviceAuthorities[name]; authority != nil {
		return authority, nil
	}
	return nil, fault.New(fault.NotFound, "there is no DeviceAuthority %q, so its devices cannot sign in. "+
		"Check the spelling of the device's name", name)
}

func confirmBlockDevice(r *web.Request) (*web.Page, error) {
	name := deviceToBlock(r)
	authority, err := authorityOf(r, name)
	if err != nil { // the device list shows the error next to the input field
		return nil, web.RedirectError("/devices?device=" + url.QueryEscape(name))
	}

	known, err := loadDevices(r)
	if err != nil {
		return nil, err
	}
	d := cmp.Or(known.Find(name), &devicelist.Device{Name: name})

	choice := blockDeviceChoice(r, d)
	if authority.ID == resource.DeviceBySerial {
		choice.Effects = append(choice.Effects,
			ui.Cell{State: ui.Warn, Text: "Its ID is its certificate's serial number, so " +
				"a renewed certificate escapes the block. Also remove the device from your MDM."})
	}

	data := ui.Confirmation{URL: r.URLWith(), Reason: r.Reason(), Choices: []ui.Choice{choice},
		Back: ui.Cell{Text: "Cancel", Link: "/devices"}}
	if !r.HasRole(keyring.Operator) {
		data.Needs, data.Choices[0].Button = r.RoleHint(keyring.Operator, "block devices"), nil
	}

	title := "Block " + escape.Lines(d.Name)
	return &web.Page{Section: "Users", Title: title, Heading: title + "?", Data: data,
		Lead:    "Nothing has been changed yet.",
		Command: "iapmesh revoke device --block --wait " + shell.Operand(d.Name)}, nil
}

func blockDeviceChoice(r *web.Request, d *devicelist.Device) ui.Choice {
	choice := ui.Choice{Title: "The device " + escape.Lines(d.Name),
		Button: &ui.Action{Do: "block", Class: ui.ConfirmButton, Text: "Block the device"},
		Effects: []ui.Cell{
			{Text: "All sessions that presented its certificate end in every region, including administrators' " +
				"sessions. Their open connections are closed."},
			{Text: "It fails every device check until it is unblocked."},
			{State: ui.Warn, Text: "Sessions that did not present the certificate remain active, even on this " +
				"device. If it is lost or stolen, also end its users' sessions."},
		}}

	switch {
	case d.Blocked:
		choice.Description = "This device is already blocked. Blocking it again replaces the block's reason, " +
			"time and author."
	case len(d.Users) == 0:
		choice.Description = "No known sign-in used this device. Check its ID: a misspelled ID blocks nothing."
	default:
		choice.Description = "Used by " + escape.Lines(ui.List(d.Users)) + ", most recently " +
			ui.OnTime(d.SignedInAt, r.Now()) + "."
	}
	if d.Sessions > 0 {
		choice.Button.Text += ", end " + ui.Count(d.Sessions, "session")
	}

	if strings.EqualFold(r.Session.Device.Name(), d.Name) {
		choice.Button.Text = "Block your own device"
		choice.Effects = append(choice.Effects,
			ui.Cell{State: ui.Bad, Text: "You are signed in on this device. You will lose " +
				"access to the console from it."})
	}
	return choice
}

func blockDevice(r *web.Request) (string, error) {
	if r.PostFormValue("do") != "block" {
		return "", web.ErrUnknownAction
	}

	resp, err := r.Revoke(&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_DEVICE,
		Value: deviceToBlock(r), Block: true, Reason: r.Reason()})
	return web.RolloutURL("/devices?q="+url.QueryEscape(resp.GetResolved()), resp.GetRollout()), err
}

func unblockDevice(r *web.Request) (string, error) {
	if r.PostFormValue("do") != "unblock" {
		return "", web.ErrUnknownAction
	}

	resp, err := web.Call(r, iapmeshv1.NewRevocationServiceClient,
		iapmeshv1.RevocationServiceClient.LiftRevocation,
		&iapmeshv1.LiftRevocationRequest{Kind: iapmeshv1.RevocationKind_REVOCATION_KIND_DEVICE,
			Value: r.PostFormValue("value")})
	return web.RolloutURL(r.URLWith(), resp.GetRollout()), err
}
