package proxy_test

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/proxy/gateway"
	"github.com/iapmesh/iapmesh/policy"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// An access review counts only confirmed logins as use.
func TestOneRecordConfirmsEachLoginThatServerAccepts(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		accepted bool
		events   []string // after the login
		want     []string
	}{
		"the server rejects the login": {false, nil, nil},
		"the user runs commands":       {true, []string{"command", "exit"}, []string{`"command" reader [db#0]`}},
		"the user does nothing":        {true, nil, []string{`"" reader [db#0]`}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newGatewayMesh(t, func(s *gateway.Stream) error {
				record := func(name string) error {
					return s.Permit.Record(gate.Event{Detail: map[string]string{audit.DetailEvent: name}})
				}
				line, _ := bufio.NewReader(s.Client).ReadString('\n')
				account := strings.TrimSpace(line)
				err := errors.Join(s.Permit.Authorize(policy.Operation{Account: account}), record("connect"))
				if !tc.accepted {
					return io.ErrUnexpectedEOF
				}

				s.LoggedIn(account, "")
				for _, name := range tc.events {
					err = errors.Join(err, record(name))
				}
				return err
			})

			ws := mesh.logIn(mesh.ana(), "reader")
			readTunnel(t, ws, "")
			_ = ws.CloseNow()

			var records []audit.Record
			waittest.Eventually(mesh.t, "the connection's outcome", func() bool {
				records = mesh.awaitRecords(audit.KindOutcome, 0)
				return slices.ContainsFunc(records, func(r audit.Record) bool { return r.DecisionID != audit.ID{} })
			})
			var got []string
			for _, r := range records {
				if r.ConfirmsLogin() {
					got = append(got, fmt.Sprintf("%q %s %v", r.Detail[audit.DetailEvent], r.Detail["account"], r.Policies))
				}
			}
			if !slices.Equal(got, tc.want) {
				t.Errorf("records that confirm the login = %q, want %q", got, tc.want)
			}
			if login := mesh.awaitRecords(audit.KindDecision, 2)[1]; login.Detail[audit.DetailLogin] != audit.LoginPending {
				t.Errorf("details of the decision on the account = %v, want a pending login", login.Detail)
			}
		})
	}
}
