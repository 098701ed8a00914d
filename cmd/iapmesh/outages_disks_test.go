package main

func diskOutages() []outage {
	return []outage{{
		name:   "the disk of the only control node hangs",
		causes: []string{"node_problem is stalled: a write has not returned"}, route: "echo",
		setUp: func(s *meshFixture) injectedFault {
			var repair func()
			return injectedFault{
				served:  canSignInAt(s.home),
				breaks:  func() { repair = s.home.HangDisk() },
				repairs: func() { repair() },
			}
		},
	}}
}
