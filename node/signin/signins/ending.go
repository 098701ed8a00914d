package signins

import (
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// A sign-in that can no longer be renewed is "ending": its tokens open applications until they expire, so it
// stays in the list of sessions. That happens when a proxy is revoked or quarantined, and when the provider
// refuses a refresh. In the second case, the sign-in is deleted, and a copy without secrets takes its place.

// endingPrefix precedes the session ID in the ID of such a copy.
const endingPrefix = grantsPrefix + "ending/"

// sessionIDOf returns the session ID in the ID of a sign-in's record or of its ending copy.
func sessionIDOf(recordID string) string { return strings.TrimPrefix(recordID, endingPrefix) }

// lastRenewals holds upper bounds on when a sign-in was last renewed.
type lastRenewals struct {
	at        time.Time // of any renewal
	checked   time.Time // of the provider's confirmation
	unchecked time.Time // of a renewal while the provider or the leader was unreachable
}

// tokensEnd returns the time by which all tokens of a sign-in expire.
func tokensEnd(view *state.View, in *iapmeshv1.SignIn, last lastRenewals) time.Time {
	times := view.Config.SessionTimesOf(knownOf(in).provider())

	// The tokens may have been issued before session.recheck was lowered.
	end := last.checked.Add(max(time.Duration(times.Recheck), resource.MaxTokenLife))

	// While the provider is unreachable, short tokens are issued beyond that time.
	unchecked := earliest(last.unchecked.Add(session.UncheckedLife), end.Add(time.Duration(*times.Offline)))
	if unchecked.After(end) {
		end = unchecked
	}

	// The sign-in host's last token can still be exchanged for an application's token.
	end = earliest(end, last.at.Add(2*resource.MaxTokenLife))
	return earliest(end, in.SignedInAt.AsTime().Add(resource.MaxSession))
}

func earliest(a, b time.Time) time.Time {
	if b.Before(a) {
		return b
	}
	return a
}

// endingCopy returns the record that keeps a deleted sign-in listed. It returns none if no token is valid.
func (s *SignIns) endingCopy(view *state.View, in *iapmeshv1.SignIn) ([]store.Entry, error) {
	now := s.cfg.Now()

	// A sign-in that is only older than session.max needs a copy, because a higher limit revives its tokens.
	if view.Config.Settings == nil || moving(view) || view.Keyring.Fenced(state.RevisionOf(in.Revision)) ||
		revoked(view, in) {
		return nil, nil
	}

	checked := s.checkedAt(in)
	last := lastRenewals{at: now, checked: checked, unchecked: time.Unix(s.renewedUnchecked.Load(), 0)}
	if s.inheritedCheck(in) { // only the previous leader knew the time of the last check
		last.checked = now
	}
	end := tokensEnd(view, in, last)
	if !now.Before(end.Add(keyring.Skew)) {
		return nil, nil
	}

	record, err := s.seal(view, &iapmeshv1.SignIn{
		SessionId: endingPrefix + in.SessionId, Identity: in.Identity, Revision: in.Revision, NodeId: in.NodeId,
		SignedInAt: in.SignedInAt, CheckedAt: state.Stamp(checked), SourceAddress: in.SourceAddress,
		TokensEndAt: state.Stamp(end),
	}, end.Add(keyring.Skew).Sub(in.SignedInAt.AsTime()))
	if err != nil {
		return nil, err
	}
	return []store.Entry{record}, nil
}

// endingAt returns when the last token of an ending sign-in expires, and the zero time for a sign-in that can
// be renewed. checkable reports whether the sign-in has a token for checks with the provider.
func endingAt(view *state.View, in *iapmeshv1.SignIn, checkable bool) time.Time {
	if in.TokensEndAt != nil {
		return in.TokensEndAt.AsTime()
	}

	var stopped time.Time
	stop := func(n *keyring.Node) {
		if stopped.IsZero() || n.StateSince.Before(stopped) {
			stopped = n.StateSince
		}
	}
	if n := view.Keyring.Nodes[in.NodeId]; n != nil && !n.TokensCount() {
		stop(n) // other proxies may have issued tokens for the sign-in
	}
	for n := range view.RevokedAfter(state.RevisionOf(in.Revision), in.SignedInAt.AsTime()) {
		if !n.Private {
			stop(n)
		}
	}

	switch {
	case stopped.IsZero():
		return stopped
	case checkable: // checks that change nothing are not stored
		return tokensEnd(view, in, lastRenewals{at: stopped, checked: stopped})
	}
	return tokensEnd(view, in, lastRenewals{at: stopped, checked: in.CheckedAt.AsTime(), unchecked: stopped})
}

// opensApplications reports whether the sign-in may have a valid token, or can get one.
func opensApplications(view *state.View, in *iapmeshv1.SignIn, checkable bool, now time.Time) bool {
	if view.Config.Settings == nil || view.Keyring.Nodes[in.NodeId] == nil {
		return false
	}

	now = now.Add(-keyring.Skew) // proxies accept a token for that long after it has expired
	if isTerminated(view, in, now) || !deviceValid(view, DeviceOf(in.Identity.GetDevice()), now) {
		return false
	}
	end := endingAt(view, in, checkable)
	return end.IsZero() || now.Before(end)
}
