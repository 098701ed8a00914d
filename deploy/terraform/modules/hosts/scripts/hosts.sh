# shellcheck shell=bash disable=SC2016,SC2034,SC2154
# Loads the hosts from the spec, and runs steps on them sequentially or in parallel.

at_once=8 # sshd, including on a jump host, starts dropping logins at ten concurrent attempts (MaxStartups)

read_spec() {
	local part=0 variable=SPEC_0
	while [ -n "${!variable:-}" ]; do
		printf %s "${!variable}"
		unset "$variable"
		part=$((part + 1)) variable=SPEC_$part
	done >"$work/packed"
	base64 --decode <"$work/packed" | gzip -d >"$work/spec"
	{
		jq -r '@sh "timeout=\(.timeout // 0) trust_domain=\(.trust_domain // "") profile=\(.profile // "")",
			@sh "names=\([.nodes[]] | sort_by(.roles | index("control") | not) | map(.name) | join(" "))"' "$work/spec"
		print_hosts host <"$work/spec"
	} >"$work/spec.sh"
	# shellcheck disable=SC1091
	. "$work/spec.sh"
	profile=$(local_path "$profile")
	use mesh/
}

# print_hosts PREFIX prints a shell function for each host in a spec that sets the host's variables. This avoids
# repeated calls to jq, which is slow to start.
print_hosts() {
	jq -r --arg prefix "$1" '.sources as $sources | .nodes[] | "\($prefix):\(.name)() { " + (
		.ssh + {name, owner, region, mesh_address, ops_address, node_yaml, private_routes, proxy_url: .https_proxy,
			machine_id: .ssh.machine_id,
			roles: (.roles | join(",")), package_url: .package.url, package_sha256: .package.sha256,
			package_file: (if .package.url then null else $sources[.package.sha256 // ""][0] end),
			file_sums: (.files // {} | to_entries | map("\(.value.sha256)  \(.key)") | join("\n")),
			file_sources: (.files // {} | to_entries | map("\(.key) \($sources[.value.sha256][0])") | join("\n"))}
		| to_entries | map("\(.key)=\(.value // "" | @sh)") | join(" ")) + "; }"'
}

# local_path converts a path stored in the Terraform state to a path on this computer.
local_path() {
	case $1 in
	'' | /*) echo "$1" ;;
	\~/*) echo "$HOME/${1#\~/}" ;;
	*) echo "$PWD/$1" ;;
	esac
}

# use NAME selects the host that the other functions operate on. The name mesh/ selects no host. It sets $here to the
# host's temporary directory, and $facts to the file with the output of inspect.
use() {
	if [ "$1" = mesh/ ]; then
		name=mesh mesh_address='' region='' here=$work
		return
	fi
	"host:$1"
	here=$work/of/$1 facts=$work/machines/$1 socket=$work/sockets/${owner:0:13}
	[ -d "$here" ] || mkdir -p "$here"
}

has_role() { [[ ,$roles, == *,$1,* ]]; }
forgotten() { [[ ,${IAPMESH_FORGET:-}, == *,$name,* ]]; }
loss_accepted() { [[ ,${IAPMESH_ACCEPT_LOSS:-}, == *,$name,* ]]; }

# stop_if_orphaned exits if the main process is gone. An interrupted Terraform kills only the main process.
stop_if_orphaned() { kill -0 $$ 2>/dev/null || exit 1; }

# await WHAT COMMAND... retries a command until it succeeds or the timeout expires.
await() {
	local what=$1 deadline=$((SECONDS + timeout))
	shift
	until "$@" 2>"$here/why"; do
		stop_if_orphaned
		[ $SECONDS -lt $deadline ] || die "gave up after $timeout s of waiting until $what. $(grep -v '^{' "$here/why")"
		sleep 1
	done
}

# briefly COMMAND... retries a command for long enough that the mesh hears from a node that has just restarted.
briefly() {
	local deadline=$((SECONDS + $(short_wait)))
	until "$@"; do
		stop_if_orphaned
		[ $SECONDS -lt $deadline ] || return 1
		sleep 1
	done
}

# leave_out REASON aborts the current host's step and skips that host from then on. The other hosts continue.
leave_out() {
	echo "$*" >"$work/left-out/$name"
	die "$*"
}
is_left_out() { [ -e "$work/left-out/$1" ]; }

# try STEP NAME runs a step on a host, unless the host is being skipped. If the step fails, try marks the host as
# skipped and creates $work/failed.
try() {
	! is_left_out "$2" || return 0
	stop_if_orphaned
	set +e
	(
		set -e
		use "$2"
		"$1"
	)
	local result=$?
	set -e
	[ $result != 0 ] && ! is_left_out "$2" || return 0
	echo "${1//_/ } failed: see above" >"$work/left-out/$2"
	touch "$work/failed"
}

in_turn() {
	local step=$1 host
	shift
	for host; do try "$step" "$host"; done
}

# together STEP NAME... runs a step on several hosts in parallel.
together() {
	local step=$1 taken worker host workers=()
	shift
	[ $# -gt 0 ] || return 0
	taken=$(mktemp -d "$work/taken.XXXXXX")
	for ((worker = 0; worker < at_once && worker < $#; worker++)); do
		for host; do
			[ ! -d "$taken/$host" ] && mkdir "$taken/$host" 2>/dev/null || continue
			try "$step" "$host"
		done &
		workers+=($!)
	done
	for worker in "${workers[@]}"; do wait "$worker"; done
}

# The functions below track a host's previous locations. Each location is kept until the node no longer runs there.

places() { echo "${TF_DATA_DIR:-.terraform}/iapmesh-hosts${1:+/$1}"; }

remember() {
	use "$names"
	mkdir -p "$(places "$owner")"
	cp "$work/spec" "$(places "$owner")/$(cksum <"$work/spec" | cut -d ' ' -f 1)"
}

# at_former_places STEP runs a step for each of the host's previous locations, with the variables it had there.
at_former_places() {
	local file
	for file in "$(places "$owner")"/*; do
		[ -e "$file" ] || continue
		(
			eval "$(print_hosts former <"$file")"
			"former:$name"
			facts=$here/former socket=$socket-${file##*/}
			"$1"
		)
	done
}

forget_places() { rm -rf "$(places "$owner")"; }
