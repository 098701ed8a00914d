package links_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/checks/links"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const routesYAML = `{kind: Route, name: wiki, hosts: [wiki.test], upstreams: [{url: "http://a", region: tokyo}]}
--- {kind: Route, name: shop, hosts: [shop.test],
  upstreams: [{url: "http://a", region: tokyo}, {url: "http://b", region: eu}]}`

var errTimeout = errors.New("timeout")

// mesh simulates nodes that record their dials and report them to the leader, eu-0. A node's name is its
// region followed by a number. Number 0 is a control node, and all others are proxies.
type mesh struct {
	now       time.Time
	nodes     map[string]*keyring.Node
	recorders map[string]*links.Recorder
	reporters map[string]*links.Reporter
}

func newMesh(names ...string) *mesh {
	m := &mesh{now: time.Date(2027, 1, 1, 0, 0, 0, 0, time.UTC), nodes: map[string]*keyring.Node{},
		recorders: map[string]*links.Recorder{}, reporters: map[string]*links.Reporter{}}

	for _, name := range append(names, "eu-0") {
		region, number, _ := strings.Cut(name, "-")
		role := keyring.RoleProxy
		if number == "0" {
			role = keyring.RoleControl
		}

		r := &links.Reporter{Live: true, Since: m.now.Add(-time.Hour), Last: m.now}
		m.nodes[name] = &keyring.Node{ID: name, Name: name, Region: region, State: keyring.NodeActive,
			Roles: []keyring.Role{role}}
		m.reporters[name] = r
		m.recorders[name] = links.NewRecorder(func() time.Time { return m.now.Add(r.ClockAhead) })
	}
	return m
}

// run advances the clock by d and repeats the given dials every five seconds. "a>b" is a dial from a to b
// that succeeds in 70 ms, and "a!b" is one that fails. "a~b" means that the control node b receives a ping
// from its follower a.
func (m *mesh) run(d time.Duration, dials ...string) {
	for end := m.now.Add(d); m.now.Before(end); {
		m.now = m.now.Add(5 * time.Second)
		for _, dial := range dials {
			if from, to, ok := strings.Cut(dial, ">"); ok {
				m.recorders[from].Observe(to, 70*time.Millisecond, nil)
			} else if from, to, ok := strings.Cut(dial, "!"); ok {
				m.recorders[from].Observe(to, 0, errTimeout)
			} else if from, to, ok := strings.Cut(dial, "~"); ok {
				m.recorders[to].Heard(from)
			}
		}

		for _, r := range m.reporters {
			if r.Live {
				r.Last = m.now
			}
		}
	}
}

func (m *mesh) keyring() *keyring.Snapshot {
	return keyring.NewSnapshot(store.Revision{}, keyring.Contents{Nodes: m.nodes})
}

// survey returns the leader's view. The nodes in without report no dials.
func (m *mesh) survey(without ...string) *links.Survey {
	config := must.Get(resource.Compile(must.Get(resource.Parse("mesh.yaml", []byte(routesYAML))), nil))
	v := &state.View{Config: config, Keyring: m.keyring()}

	return links.NewSurvey(links.Input{View: v, Now: m.now, Leader: "eu-0",
		Reporter: func(n *keyring.Node) links.Reporter {
			r := *m.reporters[n.ID]
			if !slices.Contains(without, n.ID) {
				r.Dials = links.Limit(m.recorders[n.ID].Report(v.Keyring, n.Region))
			}
			return r
		}})
}

// describe lists a survey's links and warnings.
func describe(s *links.Survey) (lines []string) {
	for _, l := range s.Status("").Links {
		lines = append(lines, fmt.Sprintf("%s>%s %s", l.From, l.To, health.LinkText(l)))
	}
	for _, w := range s.Warnings(nil) {
		lines = append(lines, w.Text)
	}
	return lines
}

func TestSurveyReportsLatencyAndBrokenLinksBetweenRegions(t *testing.T) {
	t.Parallel()
	const (
		oregonToTokyo, tokyoToOregon = "oregon-1>tokyo-1", "tokyo-1>oregon-1"
		fails                        = "oregon-1!tokyo-1"
		cause                        = " (oregon-1 cannot connect to tokyo-1: timeout)"
		oneWay                       = "region oregon cannot reach region tokyo" + cause + ". This affects route wiki"
		halfMinute                   = 30 * time.Second
	)

	for name, tc := range map[string]struct {
		more     []string // nodes besides oregon-1, tokyo-1, eu-0 and eu-1
		scenario func(m *mesh)
		want     []string
	}{
		"working": {scenario: func(m *mesh) { m.run(halfMinute, oregonToTokyo, "eu-1>eu-0") }, want: []string{"oregon>tokyo 70 ms"}},
		"cut in one direction": {
			scenario: func(m *mesh) { m.run(halfMinute, oregonToTokyo); m.run(halfMinute, fails, tokyoToOregon) },
			want:     []string{"oregon>tokyo cut", "tokyo>oregon 70 ms", oneWay},
		},
		"a proxy that nobody dials loses only the leader": {
			more: []string{"tokyo-0"},
			scenario: func(m *mesh) {
				m.reporters["oregon-1"].Live = false
				m.run(halfMinute, "oregon-1~tokyo-0")
			},
			want: []string{"oregon>eu cut", "region oregon cannot reach region eu (oregon-1 cannot connect to eu-0: " +
				"no reports arrive, although other regions reach oregon-1)"},
		},
		"a follower that stops pinging is lost": {
			more: []string{"tokyo-0"},
			scenario: func(m *mesh) {
				m.run(halfMinute, "oregon-1~tokyo-0")
				m.survey()
				m.reporters["oregon-1"].Live = false
				m.run(halfMinute)
			},
		},
		"cut in both directions": {
			more:     []string{"oregon-0"},
			scenario: func(m *mesh) { m.run(halfMinute, fails, "tokyo-1!oregon-0") },
			want: []string{"oregon>tokyo cut", "tokyo>oregon cut",
				"region oregon and region tokyo cannot reach each other" + cause + ". This affects route wiki"},
		},
		"opposite direction measured before the cut": {
			scenario: func(m *mesh) { m.run(halfMinute, tokyoToOregon); m.run(halfMinute, fails) },
			want:     []string{"oregon>tokyo cut", "tokyo>oregon unknown", oneWay},
		},
		"wrong clock": {
			scenario: func(m *mesh) { m.reporters["oregon-1"].ClockAhead = -time.Hour; m.run(halfMinute, fails) },
			want:     []string{"oregon>tokyo cut", oneWay},
		},
		"brief failure": {scenario: func(m *mesh) { m.run(10*time.Second, fails) }, want: []string{"oregon>tokyo unknown"}},
		"lost node that still counts as live": {
			scenario: func(m *mesh) {
				m.run(halfMinute, oregonToTokyo)
				last := m.now
				m.run(15*time.Second, fails)
				m.reporters["tokyo-1"].Last = last
			},
			want: []string{"oregon>tokyo unknown"},
		},
		"healed": {
			scenario: func(m *mesh) { m.run(halfMinute, fails); m.run(5*time.Second, oregonToTokyo) },
			want:     []string{"oregon>tokyo 70 ms"},
		},
		"healed, but one dial is not repeated": {
			more:     []string{"tokyo-0"},
			scenario: func(m *mesh) { m.run(halfMinute, fails, "oregon-1!tokyo-0"); m.run(20*time.Second, oregonToTokyo) },
			want:     []string{"oregon>tokyo 70 ms"},
		},
		"lost node": {scenario: func(m *mesh) {
			m.run(halfMinute, oregonToTokyo, "eu-1>tokyo-1")
			m.reporters["tokyo-1"].Live = false
			m.run(halfMinute, fails)
		}},
		"restarted node": {scenario: func(m *mesh) { m.run(halfMinute, fails); m.reporters["tokyo-1"].Since = m.now },
			want: []string{"oregon>tokyo unknown"}},
		"starting node that answers before it reports": {
			scenario: func(m *mesh) {
				m.reporters["tokyo-1"].Live = false
				m.run(halfMinute, fails)
				m.run(5*time.Second, oregonToTokyo)
			},
		},
		"regions that do not need each other": {scenario: func(m *mesh) { m.run(halfMinute, "tokyo-1!oregon-1") }},
		"proxy that dials out": {
			scenario: func(m *mesh) { m.nodes["oregon-1"].Addresses.DialOut = true; m.run(halfMinute, fails) },
		},
		"one of two proxies unreachable": {
			more:     []string{"tokyo-2"},
			scenario: func(m *mesh) { m.run(halfMinute, fails, "oregon-1>tokyo-2") },
			want: []string{"oregon>tokyo partly cut",
				"some nodes in region oregon cannot reach some nodes in region tokyo" + cause},
		},
		"one of two proxies blocked": {
			more:     []string{"oregon-2"},
			scenario: func(m *mesh) { m.run(halfMinute, fails, "oregon-2>tokyo-1") },
			want: []string{"oregon>tokyo partly cut", "some nodes in region oregon cannot reach some nodes in " +
				"region tokyo" + cause + ". This affects route wiki"},
		},
		"region unreachable from all others": {
			scenario: func(m *mesh) { m.run(halfMinute, fails, "eu-1!tokyo-1") },
			want: []string{"eu>tokyo cut", "oregon>tokyo cut", "regions eu, oregon cannot reach region tokyo " +
				"(eu-1 cannot connect to tokyo-1: timeout). This affects route wiki"},
		},
		"cut from the leader's region": {
			scenario: func(m *mesh) { m.reporters["tokyo-1"].Live = false; m.run(halfMinute, oregonToTokyo, "eu-1!tokyo-1") },
			want: []string{"eu>tokyo cut", "tokyo>eu cut", "oregon>tokyo 70 ms", "region eu and region tokyo cannot " +
				"reach each other (eu-1 cannot connect to tokyo-1: timeout). This affects route wiki"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := newMesh(append(tc.more, "oregon-1", "tokyo-1", "eu-1")...)
			tc.scenario(m)

			if diff := cmp.Diff(tc.want, describe(m.survey())); diff != "" {
				t.Errorf("links and warnings (-want +got):\n%s", diff)
			}
		})
	}
}

func TestRegionWithoutDialsIsListedAsNoData(t *testing.T) {
	t.Parallel()

	m := newMesh("oregon-1", "tokyo-1")
	m.run(time.Minute, "oregon-1>tokyo-1", "tokyo-1>oregon-1")

	got := m.survey("tokyo-1").Status("")
	if len(got.Links) != 1 || got.Links[0].From != "oregon" || !slices.Equal(got.NoData, []string{"tokyo"}) {
		t.Errorf("links = %v, want one from oregon, and no data from tokyo", got)
	}
}

func TestWarningsCausedByBrokenLinkNameItAsCause(t *testing.T) {
	t.Parallel()
	m := newMesh("oregon-0", "tokyo-0")
	m.run(time.Minute, "oregon-0!tokyo-0")

	warning := func(kind iapmeshv1.WarningKind, subject string, nodes ...string) *iapmeshv1.Warning {
		return &iapmeshv1.Warning{Kind: kind, Subject: subject, Objects: diag.Node.Refs(nodes...)}
	}
	symptoms := []*iapmeshv1.Warning{
		warning(iapmeshv1.WarningKind_WARNING_KIND_NODE_UNREACHED, "tokyo-0"),
		warning(iapmeshv1.WarningKind_WARNING_KIND_GOSSIP, "the mesh", "tokyo-0", "oregon-0"),
	}
	others := []*iapmeshv1.Warning{
		warning(iapmeshv1.WarningKind_WARNING_KIND_NODE_UNREACHED, "oregon-0"),
		warning(iapmeshv1.WarningKind_WARNING_KIND_GOSSIP, "the mesh", "tokyo-0", "oregon-0", "eu-0"),
		warning(iapmeshv1.WarningKind_WARNING_KIND_GOSSIP, "tokyo", "tokyo-0"),
		warning(iapmeshv1.WarningKind_WARNING_KIND_DISK, "tokyo-0", "oregon-0"),
	}

	all := slices.Concat(symptoms, others)
	m.survey().Warnings(all)
	if got := health.RootCauses(all); !slices.Equal(got, others) || symptoms[0].CausedBy != "oregon and tokyo" {
		t.Errorf("warnings = %v, want the first two to be caused by the link", all)
	}
}

func TestReportsAndStatusAreBoundedWith200Regions(t *testing.T) {
	t.Parallel()
	var names, dials []string
	for i := range 200 {
		names = append(names, fmt.Sprintf("r%03d-0", i))
	}
	for i, from := range names {
		for j, to := range names {
			if (i+j)%7 == 0 {
				dials = append(dials, from+"!"+to)
			} else {
				dials = append(dials, from+">"+to)
			}
		}
	}

	m := newMesh(names...)
	m.run(15*time.Second, dials...)

	if size := proto.Size(m.recorders[names[0]].Report(m.keyring(), "r000")); size > 4<<10 {
		t.Errorf("a report's dials take %d bytes, want at most 4 KiB", size)
	}

	s := m.survey()
	status := s.Status("")
	if len(status.Links) != 256 || status.Omitted == 0 || !health.IsBroken(status.Links[255]) {
		t.Errorf("%d links are listed and %d omitted, want 256 broken links", len(status.Links), status.Omitted)
	}
	if n := len(s.Warnings(nil)); n != 21 {
		t.Errorf("%d warnings, want 20 and a summary", n)
	}

	for _, l := range s.Status("r199").Links {
		if l.From != "r199" && l.To != "r199" {
			t.Fatalf("the links of r199 include %v", l)
		}
	}
}

// Dials to the proxies of a blocked region start to fail one after another, so the newest failures have not
// lasted long enough to count. The survey must still find the cut from the oldest failure.
func TestBrokenLinkIsDetectedAmongManyFailingProxies(t *testing.T) {
	t.Parallel()
	var names, dials []string
	for i := 1; i <= 40; i++ {
		names = append(names, fmt.Sprint("tokyo-", i))
	}

	m := newMesh(append(names, "oregon-1")...)
	for _, name := range names {
		dials = append(dials, "oregon-1!"+name)
	}

	m.run(10*time.Second, dials[39])
	m.run(5*time.Second, dials...)

	if got := describe(m.survey()); len(got) == 0 || got[0] != "oregon>tokyo cut" {
		t.Errorf("links = %q, want a cut from oregon to tokyo", got)
	}
}

func TestRoutineDialsRarelyChangeTheReport(t *testing.T) {
	t.Parallel()
	m := newMesh("oregon-1", "tokyo-1")
	report := func() *iapmeshv1.Dials { return m.recorders["oregon-1"].Report(m.keyring(), "oregon") }

	m.run(5*time.Second, "oregon-1>tokyo-1")
	first := report()
	m.run(10*time.Second, "oregon-1>tokyo-1")
	if got := report(); !proto.Equal(got, first) {
		t.Errorf("after routine dials: report = %v, want %v", got, first)
	}

	m.run(5*time.Second, "oregon-1!tokyo-1")
	if got := report(); got.Dials[0].Error != "timeout" {
		t.Errorf("after a failure: report = %v, want the failure at once", got)
	}
}

func TestLinkToTheLeaderExplainsTheNodesThatItCutsOff(t *testing.T) {
	t.Parallel()
	m := newMesh("oregon-0", "tokyo-0", "tokyo-1", "tokyo-2")
	m.run(time.Minute, "eu-0!tokyo-0")

	const node, region = iapmeshv1.WarningKind_WARNING_KIND_NODE_DOWN, iapmeshv1.WarningKind_WARNING_KIND_REGION_DOWN
	symptoms := []*iapmeshv1.Warning{
		{Kind: node, Subject: "tokyo-1", CutOff: true}, {Kind: region, Subject: "tokyo", CutOff: true},
	}
	others := []*iapmeshv1.Warning{{Kind: node, Subject: "tokyo-2"}, {Kind: node, Subject: "oregon-0", CutOff: true}}

	all := slices.Concat(symptoms, others)
	got := m.survey().Warnings(all)
	if !slices.Equal(health.RootCauses(all), others) {
		t.Errorf("warnings = %v, want the first two to be caused by the link", all)
	}
	if len(got) != 1 || !strings.HasSuffix(got[0].Text, "the leader, tokyo-1 may be serving revoked users") {
		t.Errorf("link warnings = %v, want one that names tokyo-1", got)
	}
}

func TestEveryNodeBehindACutIsFoundBeforeItIsMarkedSilent(t *testing.T) {
	t.Parallel()
	m := newMesh("oregon-1", "tokyo-0", "tokyo-1", "tokyo-2")
	for _, name := range []string{"tokyo-0", "tokyo-1", "tokyo-2"} {
		m.reporters[name].Live = false
	}
	dials := []string{"oregon-1>tokyo-0", "oregon-1>tokyo-1", "eu-0!tokyo-0"}

	m.run(25*time.Second, dials...)
	s := m.survey()
	if !s.Answers("tokyo-0") || !s.Answers("tokyo-1") || !s.AwaitsAnswer(m.nodes["tokyo-2"]) {
		t.Errorf("links = %v, want answers from tokyo-0 and tokyo-1, and no verdict on tokyo-2", s.Status(""))
	}

	m.run(2*time.Minute, dials...)
	if s := m.survey(); s.Answers("tokyo-2") || s.AwaitsAnswer(m.nodes["tokyo-2"]) {
		t.Error("tokyo-2 has answered nobody for over a minute, want it to count as lost")
	}
}

func TestFollowerThatSwitchesControlNodesStillCountsAsRunning(t *testing.T) {
	t.Parallel()
	m := newMesh("oregon-0", "tokyo-1")
	m.reporters["tokyo-1"].Live = false

	m.run(25*time.Second, "tokyo-1~oregon-0")
	m.run(40 * time.Second)
	if !m.survey().Answers("tokyo-1") {
		t.Error("tokyo-1 followed oregon-0 40 s ago, want it to count as running")
	}
}

func TestCutLinkIsKnownAsSoonAsItsNodesCountAsSilent(t *testing.T) {
	t.Parallel()
	m := newMesh("oregon-0", "tokyo-1")
	m.reporters["tokyo-1"].Live = false
	m.survey() // oregon-0 has just published its dials

	m.run(keyring.LiveWithin, "tokyo-1~oregon-0")
	m.now = m.now.Add(time.Second)
	if got := describe(m.survey()); !slices.Contains(got, "tokyo>eu cut") {
		t.Errorf("16 s after the last report of tokyo-1, the survey is %q, want its link to the leader cut", got)
	}
}
