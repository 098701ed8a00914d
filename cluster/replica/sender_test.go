package replica

import (
	"testing"
	"testing/synctest"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// channelStream is a stream whose writes block while its channel is full.
type channelStream struct {
	followStream
	sent chan *iapmeshv1.FollowResponse
}

func (s channelStream) Send(m *iapmeshv1.FollowResponse) error {
	s.sent <- m
	return nil
}

func newChannelSender(t *testing.T, turns turnstile, room int) (*sender, chan *iapmeshv1.FollowResponse) {
	t.Helper()
	sent := make(chan *iapmeshv1.FollowResponse, room)
	return &sender{ctx: t.Context(), stream: channelStream{sent: sent}, turns: turns}, sent
}

func TestSendConcurrencyLimitDelaysCommitsButNotPongs(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		turns := make(turnstile, 1)
		turns <- struct{}{}
		committer, commits := newChannelSender(t, turns, 1)
		ponger, pongs := newChannelSender(t, turns, 1)

		go committer.sendChange(&iapmeshv1.Change{})
		go ponger.sendPong(&iapmeshv1.Pong{})
		synctest.Wait()
		if len(commits) != 0 || len(pongs) != 1 {
			t.Errorf("%d commits and %d pongs passed a full turnstile, want 0 and 1", len(commits), len(pongs))
		}

		<-turns
		synctest.Wait()
		if len(commits) != 1 {
			t.Error("the commit was not sent although the turnstile had room, want it sent")
		}
	})
}

func TestStalledFollowerDoesNotHoldSendConcurrencySlot(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		turns := make(turnstile, 1)
		stalled, unread := newChannelSender(t, turns, 0)
		healthy, commits := newChannelSender(t, turns, 1)

		go stalled.sendChange(&iapmeshv1.Change{})
		synctest.Wait()
		go healthy.sendChange(&iapmeshv1.Change{})
		synctest.Wait()

		if len(commits) != 1 {
			t.Error("the healthy follower got no commit, want it not to be delayed by a follower that does not read")
		}
		<-unread
	})
}
