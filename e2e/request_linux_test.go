package e2e_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// asksForAnAccount has ana request temporary access to the SSH account deploy, and checks that her terminal
// is closed when that access expires.
func (s *sshStory) asksForAnAccount() {
	s.t.Helper()
	s.applies(strings.Replace(s.route(), "accounts: [deploy]}",
		"accounts: [root]}\n  - {groups: [temporary/deploy], accounts: [deploy]}", 1) + recordsContent + `---
{kind: TemporaryGroup, name: deploy, requesters: [dev/engineering], approvers: [dev/finance], max: 1h}`)
	link := "Open " + s.In("eu-west").URL(s.Hosts.SignIn, "/.iapmesh/access/deploy")
	s.fails("ssh "+deploy+" true", link+" to request")

	asking := s.opensTerminal("env NO_COLOR= TERM=xterm iapmesh request deploy --reason 'a release' --for 2s")
	asking.shows("\x1b[2KWaiting for an approver (")
	asking.types("\x03", "^C")
	<-asking.ended // the request stays open after Ctrl-C

	var term *sshTerminal
	var ends time.Time
	// On a busy machine the access may expire before ssh connects, so retry with a longer duration.
	for lasts := 2 * time.Second; term == nil; lasts *= 2 {
		if lasts > harness.DoneWithin {
			s.t.Fatal("ssh never showed a prompt after the request was approved")
		}
		ends = s.getsApproved("deploy", lasts)
		term = s.opensTerminal("ssh " + deploy)
		harness.Eventually(s.t, harness.DoneWithin, "ssh shows a prompt or exits", func() error {
			select {
			case <-term.ended:
				return nil
			default:
				return harness.Contains(term.shown.String(), "$ ")
			}
		})
		if harness.Contains(term.shown.String(), "$ ") != nil {
			term = nil
		}
	}

	select {
	case <-term.ended:
	case <-time.After(time.Until(ends) + harness.EndWithin):
		s.t.Fatal("the terminal is still open after the membership expired, want it closed")
	}
	late := time.Since(ends)
	s.t.Logf("the terminal ended %s after the membership", late)
	// The upper limit applies only to make e2e-apps, because other tests run alongside the short form.
	if late < 0 || late > time.Second && os.Getenv("IAPMESH_APPS") != "" {
		s.t.Errorf("the terminal closed %v after the membership expired, want between 0 and 1s", late)
	}

	if err := harness.Contains(term.shown.String(), "you no longer have access"); err != nil {
		s.t.Errorf("terminal output after the expiry: %v", err)
	}
	term.shows("iapmesh: Your access as deploy ends in ")
	term.shows(link + " to ask for more time")
	s.applies(s.route() + recordsContent)
}

// getsApproved has ana request a temporary group with the CLI, and bob approve the request. It returns the
// time at which the membership ends.
func (s *sshStory) getsApproved(group string, lasts time.Duration) time.Time {
	s.t.Helper()
	var request struct {
		URL  string
		Ends time.Time
	}
	asked := s.does(fmt.Sprintf("iapmesh request %s --reason 'a release' --for %s --no-wait -o json", group, lasts))
	if err := json.Unmarshal([]byte(asked), &request); err != nil {
		s.t.Fatal(err)
	}

	bob := s.Person("bob")
	bob.SignsInAt(request.URL)
	page, err := bob.Browser.Get(s.t.Context(), request.URL)
	if err == nil {
		_, err = bob.Browser.Submit(s.t.Context(), page, dev.Form{Method: http.MethodPost},
			map[string]string{"answer": "approve"})
	}
	if err == nil {
		page, err = bob.Browser.Client.Get(request.URL)
	}
	if err != nil {
		s.t.Fatal(err)
	}
	defer page.Body.Close()

	if err := json.NewDecoder(page.Body).Decode(&request); err != nil || time.Until(request.Ends) > lasts {
		s.t.Fatalf("request after the approval = %+v (error %v), want it to end within %v", request, err, lasts)
	}
	return request.Ends
}
