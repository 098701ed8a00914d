package signins

import (
	"context"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/state"
)

// SignedInOn returns the users who have a valid sign-in on the given device, with one entry per sign-in.
// device has the format of keyring.DeviceValue.
func (s *SignIns) SignedInOn(
	ctx context.Context, view *state.View, device string,
) (users []identity.Identity, err error) {
	if view.Config.Settings == nil {
		return nil, nil
	}
	snapshot, err := s.storedSessions(ctx)
	if err != nil {
		return nil, err
	}

	for e := range snapshot.Sessions() {
		if strings.ToLower(e.DeviceName()) != device {
			continue
		}
		switch in, err := s.read(ctx, view, e.ID); {
		case fault.Is(err, fault.NotFound):
		case err != nil:
			return nil, err
		case opensApplications(view, in, e.Checkable, s.cfg.Now()):
			users = append(users, IdentityOf(in.Identity))
		}
	}
	return users, nil
}
