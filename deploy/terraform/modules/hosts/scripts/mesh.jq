# Plans a rollout using pure functions of the spec, each machine's facts and the output of iapmesh status -o json. The
# entry point is plan, at the end of this file. The tests are in integration/hostsplan.

def state: .node.state[11:] | ascii_downcase;
def roles: .node.roles | map(.[5:] | ascii_downcase) | sort;
def has_role($role): any(roles[]; . == $role);
def up: .live and (.unreached | not);
def number: [.epoch, .index] | map(. // 0 | tonumber);

def is_member: state | . != "left" and . != "revoked";
def members: .nodes[]? | select(is_member);
def controls: members | select(has_role("control"));
def member_at($name; $address; $region):
	members | select(.node | .name == $name and (.addresses.mesh // "") == $address and .region == $region);

# can_transfer_lead reports whether the node is the leader and another control node is up to take over.
def can_transfer_lead($name):
	any(members; .node.name == $name and .leader) and any(controls; .node.name != $name and up);

# has_enough_voters reports whether the leader has promoted enough of the running control nodes to voters: the largest
# odd number of them, up to control.MaxVoters.
def has_enough_voters:
	.engine.name == "etcd" or
	([controls | select(.voter)] | length) >= ([([controls | select(up)] | length - 1 + length % 2), 7] | min);

# join_hosts returns the reachable hosts, control nodes first. It adds three keys to each: machine, member (the node on
# that machine) and named (all nodes with the host's name). The input is the status, or null.
def join_hosts($spec; $machines):
	(reduce .nodes[]? as $n ({}; .[$n.node.name] += [$n])) as $named
	| [$spec.nodes[] | select($machines[.name]) | .machine = $machines[.name] | .named = ($named[.name] // [])
		| .machine.node.node_id as $id | .member = (.named | map(select(.node.id == $id))[0])]
	| sort_by(.roles | index("control") | not);

def joined: (.machine.node.node_id // "") != "";
def wants($role): any(.roles[]; . == $role);

def private_routes: .private_routes // "" | tostring;

# A node must rejoin to change its region, roles, dial_out or private_routes. Only the aggregator role can be added in
# place. Only the mesh knows the last two, and the module does not manage the route selector of an ordinary node.
def must_rejoin:
	(if .member then .member | roles else .machine.node.roles | sort end) as $has
	| .machine.node.region != .region or (.roles != $has and .roles != ($has + ["aggregator"] | sort))
		or (.member and [.dial_out == true, private_routes]
			!= (.member.node | [.addresses.dial_out == true, if .private then .route_selector else "" end]));

# keeps_log reports whether a rejoining aggregator keeps its audit log. An aggregator that uses a bucket cannot pass its
# directory to another node.
def keeps_log: wants("aggregator") and .member and (.member | has_role("aggregator")) and (.machine.has_bucket | not);

# misfit returns an explanation if the machine runs something other than the expected node.
def misfit($mesh):
	if joined | not then
		select(.machine | .owner == "" and (.runs or .has_data)) | "\(.ssh.address) already runs iapmesh, or /var/lib/iapmesh is not empty"
	elif .machine.node.name != .name then "\(.ssh.address) already has the node \(.machine.node.name)"
	elif $mesh != "" and .machine.node.mesh_id != $mesh then "it is a node of mesh \(.machine.node.mesh_id), and the profile is for another one"
	else empty end;

# distrust returns the state of a node that must not receive files or keys. An attacker who controls the machine can
# make it look empty, so nodes with the same name also count, from the time the host was added or its host key changed.
def distrust:
	.trusted_since[:19] as $since
	| first(
		(.named[] | select(.node.state_since[:19] > $since) | state | select(. == "revoked" or . == "quarantined")),
		(select(joined) | if .member then .member | state else "unknown" end
			| select(IN("enrolled", "active", "expired", "left") | not)));

# step returns the action that the rollout takes for a host.
def step:
	if joined | not then "join"
	elif .member and (.member | state) == "left" then "return"
	elif must_rejoin then "rejoin"
	elif .machine | .pending or (.runs | not) then "start"
	elif .machine.needs_restart then "restart"
	elif .machine.owner == .owner and (.machine | .same_yaml and .ready and ((.has_profile or .has_former) | not))
		and .member.live then "nothing"
	else "refresh" end;

# misplaced returns the reason why a node created by another Terraform state cannot be adopted.
def misplaced:
	select(step == "rejoin" and .machine.owner != .owner)
	| (.member.node | [(select(.addresses.dial_out) | ", dial_out"), (select(.private) | ", private_routes \(.route_selector)")])
		as $site
	| .machine.node | "it has joined in region \(.region) with the roles \(.roles | join(", "))\($site | join("")). Apply these first";

# privacy_conflicts returns the reasons why the mesh would not let a host join its region. It admits ordinary nodes only
# to regions that never had private proxies, and the other way round only once the ordinary nodes are gone. The input
# is the status.
def privacy_conflicts($hosts):
	[(.nodes[]?.node | select(.private).region), ($hosts[] | select(private_routes != "").region)] as $private
	| [members.node | select(.private | not)] as $ordinary
	| $hosts[] | select(IN(step; "join", "return", "rejoin")) | . as {$name, $region}
	| if private_routes == "" then
		select(IN($region; $private[]))
		| "\($name) has no private_routes, but region \($region) is private and stays so. Set private_routes, or choose another region"
	else
		[$ordinary[] | select(.region == $region).name] | select(length > 0)
		| "\($name) has private_routes, but region \($region) has nodes that are not private: \(join(", ")). Choose another "
			+ "region. To accept an outage instead, use -replace on terraform_data.node for all hosts of the region"
	end;

# selects reports whether a route selector matches the route that is the input. It follows Route.Selected in
# node/resource.
def selects($selector):
	. as $route
	| $selector == "" or any($selector | split(",")[]; . as $term
		| if startswith("tag:") then .[4:] | split("=") | $route.tags[.[0] // ""] == (.[1:] | join("="))
		else . == $route.name or (endswith("*") and ($route.name | startswith($term[:-1]))) end);

# stranded_routes returns the reasons why new private_routes would leave a route's upstream without a proxy, as a
# misspelled selector does. The input is the status.
def stranded_routes($hosts; $spec; $routes):
	[($spec.nodes[] | {region, selector: private_routes}),
		(members.node | select($spec.nodes[.name] | not) | {region, selector: (.route_selector // "")})] as $after
	| [$hosts[] | select(step == "rejoin" and .member.node.private and .member.node.region == .region)]
	| group_by(.region)[] | . as $site | .[0].region as $region
	| [$routes[]? | . as $route | select(any(.upstreams[]?; .region == $region))
		| select(any($site[].member.node.route_selector; . as $old | $route | selects($old)))
		| select(any($after[] | select(.region == $region).selector; . as $new | $route | selects($new)) | not).name]
	| select(length > 0)
	| "the new private_routes of site \($region) do not match these routes, which have upstreams there: \(join(", ")). "
		+ "Correct private_routes. If the site should stop serving them, change or delete the routes in an earlier apply";

# replaces_member reports whether the mesh still has a node with this host's name.
def replaces_member: any(.named[]; is_member);

# A step names a function of rollout.sh and how to call it: for one host at a time, for several hosts in parallel, or
# once with the host names as arguments.
def host_step($mode; $action; hosts): {mode: $mode, action: $action, hosts: [hosts.name]} | select(.hosts != []);
def in_turn($action; hosts): host_step("in_turn"; $action; hosts);
def together($action; hosts): host_step("together"; $action; hosts);
def once($action; hosts): host_step("once"; $action; hosts);
def once($action): {mode: "once", action: $action, hosts: []};

def proceed(steps): {refusals: [], steps: [steps]};

# refuse produces no output if there are no refusals, so that plan continues with its next check.
def refuse(refusals): {refusals: [refusals], steps: []} | select(.refusals != []);
def refusal($name; reason): {name: $name, reason: reason};

# refuse_unreachable rejects a plan that requires facts from unreachable machines.
def refuse_unreachable($reason): refuse(refusal("mesh"; $reason) + {unreachable: true});

# plan_creation returns the plan for creating the mesh, which is used while no profile exists.
def plan_creation($hosts):
	.profile_path as $path
	| [$hosts[] | select(wants("control"))] as $controls
	| [.spec.nodes[] | select(wants("control"))] as $wanted
	| [$hosts[] | select(.machine.has_profile and .machine.owner == .owner)] as $interrupted
	| if (.spec.trust_domain // "") == "" then
		refuse(refusal("mesh"; "there is no profile \($path). Put an owner's profile there"))
	elif $interrupted != [] then
		proceed(once("fetch_profile"; $interrupted[0]))
	elif any($hosts[]; joined) then
		refuse(first($hosts[] | select(joined)) | refusal(.name;
			"it is a node of mesh \(.machine.node.mesh_id), but there is no profile \($path). Put an owner's profile there"))
	# The unreachable machines might already be running a mesh.
	elif .wrong_host_key or 2 * ($controls | length) <= ($wanted | length) then
		refuse_unreachable("No mesh was created.")
	else
		proceed(once("create_mesh"; $controls[0]), once("fetch_profile"; $controls[0]))
	end;

# refuse_wrong_profile rejects the plan if the module creates its own mesh but the profile belongs to another mesh.
def refuse_wrong_profile($hosts):
	if (.spec.trust_domain // "") == "" then empty
	elif .profile.trust_domain != .spec.trust_domain then
		refuse(refusal("mesh";
			"\(.profile_path) is for \(.profile.trust_domain), not \(.spec.trust_domain). A mesh cannot change its trust domain"))
	elif any($hosts[]; joined) then empty
	elif ($hosts | length) < (.spec.nodes | length) then refuse_unreachable("Nothing was changed.")
	else
		refuse(refusal("mesh"; "\(.profile_path) exists, but no machine has a node. To create a new mesh, move this file away. "
			+ "To join its mesh, set join_addresses"))
	end;

# plan_startup returns the plan for a mesh that is not responding. The control nodes must run before the mesh can report
# which nodes it trusts.
def plan_startup($hosts):
	proceed(
		together("start_control"; $hosts[] | select(wants("control") and step == "start")),
		together("resume"; $hosts[] | select(step == "rejoin" and (.machine.runs | not))
			| select(any(.machine.node.roles[]; . == "control"))));

# refuse_distrusted is the only refusal that includes a step. It claims the machine, so that -replace can clean it up.
def refuse_distrusted($hosts):
	first($hosts[] | {host: ., state: distrust}) as {$host, $state}
	| refuse(refusal($host.name; "in the mesh, this node is \($state). Remove it from hosts, or let it join anew: "
		+ "-replace of terraform_data.node[\"\($host.name)\"]"))
	| .steps = [once("claim_machine"; $host | select(joined))];

# plan_changes returns the plan for a running mesh. It adds capacity before it stops any node.
def plan_changes($hosts):
	($hosts | map(.next = step)) as $hosts
	| def due($step): $hosts[] | select(.next == $step);
	def down_first($step): (due($step) | select(.member | up | not)), (due($step) | select(.member | up));
	proceed(
		in_turn("keep_log"; $hosts[] | select(IN(.next; "return", "rejoin") and keeps_log)),
		in_turn("grant_aggregator"; $hosts[] | select(IN(.next; "start", "restart", "refresh", "nothing"))
			| select(wants("aggregator") and (.member | has_role("aggregator") | not))),

		# First start the nodes that are down or that the last run left unfinished, in parallel, because they may depend
		# on each other.
		together("start_node"; due("start")),
		together("finish"; due("start")),
		in_turn("come_back"; due("return")),

		# Control nodes join one at a time. So do hosts that replace a member, after the hosts that add a new node.
		in_turn("join_mesh"; due("join") | select(wants("control") and (replaces_member | not))),
		together("join_mesh"; due("join") | select((wants("control") or replaces_member) | not)),
		in_turn("join_mesh"; due("join") | select(replaces_member)),
		together("refresh"; due("refresh")),
		once("renew"),

		# No node stops until every node that must rejoin has a valid configuration and a key.
		in_turn("prepare_rejoin"; due("rejoin")),

		# These steps stop nodes, so each first asks iapmesh check nodes. Nodes that are already down go first, because that
		# cannot cause an outage.
		in_turn("restart"; down_first("restart")),
		in_turn("rejoin"; down_first("rejoin")),
		once("await_votes"),
		once("renew"),
		once("forget_former_places"; $hosts[] | select(joined)));

# plan returns {refusals: [{name, reason}], steps: [{mode, action, hosts}]} for the next phase of a rollout: creating
# the mesh, starting its control nodes, or changing the hosts. The input has these keys:
#
#   spec             the desired hosts, from main.tf
#   machines         the output of inspect in node.sh by host name, for the machines that have answered
#   status           the output of iapmesh status -o json, or null if the mesh has not answered
#   profile          {mesh, trust_domain}, or null if there is no file at profile_path
#   routes           the mesh's routes, if it has private proxies
#   wrong_host_key   whether SSH has rejected a host key
def plan:
	. as {$spec, $machines, $status, $profile, $routes}
	| ($status | join_hosts($spec; $machines)) as $hosts
	| first(
		refuse($hosts[] | refusal(.name; misfit($profile.mesh // ""))),
		(select($profile == null) | plan_creation($hosts)),
		refuse_wrong_profile($hosts),
		(select($status == null) | plan_startup($hosts)),
		refuse_distrusted($hosts),
		refuse($hosts[] | refusal(.name; misplaced)),
		refuse($status | refusal("mesh"; "Nothing was changed: \(privacy_conflicts($hosts))")),
		refuse($status | refusal("mesh"; "Nothing was changed: \(stranded_routes($hosts; $spec; $routes))")),
		plan_changes($hosts));
