package signins_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/signin/signins"
)

func TestMisspeltGroupCausesWarning(t *testing.T) {
	t.Parallel()
	// The rule names okta/engineers. Each character of a scenario is a step: n signs in a user in the similar
	// group okta/engineering, + signs in a user in the rule's group, R corrects the rule, E elects another
	// leader, S runs a sweep, and M lets a month pass.
	for story, warns := range map[string]bool{
		"S": false, "Sn": true, "Sn+": false, "S+n": false, "SnR": false, "SnES": true, "Sn+ES": false,
		"S+En": false, "SnMS": false, "S+MSn": true,
	} {
		t.Run(story, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := newCluster(t)
				c.applyClaim("groups", "{groups: [okta/engineers]}")

				var said string
				for _, step := range story {
					switch step {
					case 'n':
						c.signInWithGroups("near", "okta/engineering")
					case '+':
						c.signInWithGroups("member", "okta/engineers")
					case 'R':
						c.applyClaim("groups", "{groups: [okta/engineering]}")
					case 'E':
						c.elect(1)
					case 'M':
						time.Sleep(signins.KnownFor + 24*time.Hour)
					case 'S':
						if err := c.currentLeader().Sweep(t.Context()); err != nil {
							t.Fatal(err)
						}
					}
					time.Sleep(30 * time.Second)
					said = ""
					for _, w := range c.currentLeader().Warnings() {
						said += w.Text
					}
				}

				if strings.Contains(said, `route billing admits no known user`) != warns {
					t.Errorf("warnings = %q, want the warning about route billing: %v", said, warns)
				}
			})
		})
	}
}
