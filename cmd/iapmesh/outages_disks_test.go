package main

func diskOutages() []outage {
	return []outage{{
		name:   "the disk of the only control node hangs",
		causes: []string{"node_problem is stalled: a write has not returned"}, route: "echo",
		setUp: func(s *scene) breakdown {
			var repair func()
			return breakdown{
				served:  getsIn(s.home),
				breaks:  func() { repair = s.home.HangDisk() },
				repairs: func() { repair() },
			}
		},
	}}
}
