package provision

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/adminsession"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// sessionCountTimeout limits how long a device revocation waits for the affected sessions to be counted.
const sessionCountTimeout = 3 * time.Second

func namesDevice(req *iapmeshv1.RevokeRequest) bool {
	return req.Target == iapmeshv1.RevokeTarget_REVOKE_TARGET_DEVICE
}

// checkDeviceAuthority rejects a device revocation that names an unknown device authority, which is probably
// a typo. It is not applied to signed or lost denials, because they have already been in force.
func checkDeviceAuthority(v *state.View, req *iapmeshv1.RevokeRequest) error {
	if !namesDevice(req) {
		return nil
	}
	value, err := keyring.DeviceValue(req.Value)
	if err != nil {
		return err
	}
	authority, _, _ := strings.Cut(value, "/")
	if v.Config.DeviceAuthorities[authority] == nil && !repeatsDeviceBlock(v, req.Block, value) {
		return fault.New(fault.NotFound, "revoke device %s: there is no DeviceAuthority %q%s", req.Value, authority,
			names.Suggest(authority, slices.Sorted(maps.Keys(v.Config.DeviceAuthorities))))
	}
	return nil
}

// repeatsDeviceBlock reports whether a device is to be blocked, and already is under some authority's name.
// Such a block must be possible before its authority exists, because a rename requires it.
func repeatsDeviceBlock(v *state.View, block bool, device string) bool {
	_, id, _ := strings.Cut(device, "/")
	for value, r := range v.Keyring.Revocations[keyring.RevokeDevice] {
		if _, other, _ := strings.Cut(value, "/"); block && r.Block && other == id {
			return true
		}
	}
	return false
}

// deviceIDKind returns the id setting of a device's authority, or "" if there is no such authority.
func deviceIDKind(v *state.View, device string) string {
	name, _, _ := strings.Cut(strings.ToLower(device), "/")
	authority := v.Config.DeviceAuthorities[name]
	if authority == nil {
		return ""
	}
	return cmp.Or(authority.ID, resource.DeviceByCommonName)
}

// canonicalDevice returns the name that sessions use for a device, in lower case.
func canonicalDevice(v *state.View, device string) string {
	device = strings.ToLower(device)
	if deviceIDKind(v, device) != resource.DeviceBySerial {
		return device
	}
	return cmp.Or(identity.SerialName(device), device)
}

// withCanonicalDevice normalizes the serial number in a request, so that a device's revocation is stored
// under one name.
func withCanonicalDevice(v *state.View, req *iapmeshv1.RevokeRequest) *iapmeshv1.RevokeRequest {
	if !namesDevice(req) {
		return req
	}

	req = proto.CloneOf(req)
	req.Value = canonicalDevice(v, req.Value)
	return req
}

// liftDevice lifts all blocks on a device, however its name was spelled in each block.
func (s *Service) liftDevice(ctx context.Context, by, device string) (at revision.Revision, err error) {
	v, err := s.View()
	if err != nil {
		return at, err
	}

	name := canonicalDevice(v, device)
	var blocks []string
	for value, r := range v.Keyring.Revocations[keyring.RevokeDevice] {
		if r.Block && canonicalDevice(v, value) == name {
			blocks = append(blocks, value)
		}
	}
	if len(blocks) == 0 {
		blocks = []string{name} // let lift report why there is nothing to do
	}

	for i, value := range blocks {
		if at, err = s.lift(ctx, by, keyring.RevokeDevice, value, i == len(blocks)-1); err != nil {
			return at, err
		}
	}
	return at, nil
}

// noSessionWarning returns the warning for revoking a device that no session uses, with a hint for spotting a
// mistake in the device ID.
func noSessionWarning(v *state.View, device string) string {
	const warning = "no current session uses this device. Check its ID: if it is misspelled, the device " +
		"still has access"
	kind := deviceIDKind(v, device)
	if kind == resource.DeviceBySerial && identity.SerialName(device) == "" {
		return warning + ". This ID matches no device, because it is not a hexadecimal serial number"
	}
	return warning + ". Its authority identifies devices by " + kind
}

// addEndedSessions adds to out the users whose sessions a device revocation has ended, so that a misspelled
// device ID is noticed. It runs after the commit, using the view from before the commit, because reading all
// sign-ins must not delay the revocation.
func (s *Service) addEndedSessions(ctx context.Context, before *state.View, out *iapmeshv1.RevokeResponse) {
	if s.SignedInOn == nil {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, sessionCountTimeout)
	defer cancel()
	users, err := s.SignedInOn(ctx, before, out.Resolved)
	if err != nil {
		out.Findings = append(out.Findings, finding.New(diag.FindingNotChecked,
			"cannot tell whether a session used this device: "+err.Error(), diag.Device.Ref(out.Resolved)))
		return
	}

	for _, session := range validAdminSessions(before, s.Now()) {
		if who := adminsession.IdentityOf(session); strings.ToLower(who.Device.Name()) == out.Resolved {
			users = append(users, who)
		}
	}
	if len(users) == 0 {
		out.Findings = append(out.Findings, finding.New(diag.FindingDeviceUnused,
			noSessionWarning(before, out.Resolved), diag.Device.Ref(out.Resolved)))
	}

	named := map[string]bool{}
	for _, who := range users {
		named[cmp.Or(who.Email, who.Subject)] = true
	}
	out.Ended = &iapmeshv1.EndedSessions{
		Count: uint32(len(users)),
		Users: slices.Sorted(maps.Keys(named)),
	}
}
