# shellcheck shell=bash disable=SC2016,SC2034,SC2086,SC2154 # names have no spaces
# Prepares the replacement of a machine. If retire fails, Terraform keeps the machine.

# Has a file for each control node whose machine was replaced since the last successful rollout.
replaced_controls=${TF_DATA_DIR:-.terraform}/iapmesh-replaced

give_up_records='To give up the records, set IAPMESH_ACCEPT_LOSS'
override='To go on without any check, set IAPMESH_FORGET'

# retire stops a node before its machine is destroyed, so that the node drains and uploads the end of its audit log. The
# node does not leave the mesh, because only the machine's ID may be changing, and then the rollout starts it again.
retire() {
	local reached=true
	use $names
	! forgotten || return 0

	reach || reached=false
	! $reached || [ "$(machine .node.name)" = "$name" ] || return 0 # the node has been removed
	[ -e "$profile" ] || keep_machine "There is no profile $profile. Put an owner's profile there."
	take_lock

	if $reached && [ "$(machine .runs)" = true ]; then
		retire_running
	elif $reached; then
		retire_stopped
	elif [ -e "$work/wrong-key" ]; then
		# The address leads to another machine. The old one matters only if it still runs.
		! is_live || await_erasable
	else
		retire_unreachable
	fi
	! has_role control || { mkdir -p "$replaced_controls" && touch "$replaced_controls/$name"; }
}

is_live() { holds 'any(me; .live)' 2>/dev/null; }

# may_erase CONDITION is like may. It ignores doubts about whether the node runs, which retire has resolved over SSH.
may_erase() {
	local counts="($1) and (.code != \"no_leader\" or (.unsure | not))"
	! loss_accepted || counts="$counts and ($about_records | not)"
	may --erase "$counts"
}

# await_erasable [CONDITION] fails unless the mesh can do without a running node and its disk.
await_erasable() {
	local deadline=$((SECONDS + 90)) # an aggregator that has just started needs a minute to report on its copies
	until briefly may_erase "${1:-true}"; do
		objections_are 'all(.unsure)' && is_live && [ $SECONDS -lt $deadline ] || keep_machine "$(cat "$here/why")"
		say "waiting for the other aggregators to report on their copies of the audit log"
	done
}

retire_running() {
	briefly read_status 2>/dev/null || keep_machine "The mesh has no leader or does not answer, so only a node that is down" \
		"may be replaced. Start the other control nodes, or follow the runbook for a lost quorum."
	await_erasable
	give_up_lead
	must stop

	# The status may not have shown a very recent fault, and a leader needs a few seconds to notice that it has lost its
	# majority.
	! has_role control || sleep "$(short_wait)"
	confirm_stop
	say stopped
}

# confirm_stop asks again, because only a stopped node's audit log has an end. It restarts a node that the mesh needs.
confirm_stop() {
	within_a_minute "the mesh sees that it has stopped" holds 'all(me; up | not)' &&
		briefly may_erase '.code != "audit_records" or (.unsure | not)' && return
	must start
	keep_machine "The mesh cannot do without it, so it runs again. $(cat "$here/why")"
}

# within_a_minute is like await, but returns on failure.
within_a_minute() (
	timeout=$((timeout < 60 ? timeout : 60))
	await "$@" 2>/dev/null
)

# retire_stopped runs the node once more if its disk may have the only copy of audit records. The node was down, so
# stopping it again takes nothing from the quorum or from users.
retire_stopped() {
	keep_majority_of_disks
	! may_erase true || return 0
	[ -e "$here/objections" ] || ! loss_accepted || return 0 # no control node answers

	say "starting its node once more, so that it can hand over its audit records"
	must start
	if ! within_a_minute "the mesh hears from it" is_live; then
		must stop
		override=$give_up_records keep_machine "It may have audit records that no other node has, and does not reach a leader. Repair it, and start" \
			"the other control nodes."
	fi
	await_erasable "$about_records"
	must stop
	! has_role control || sleep "$(short_wait)"
	if read_status 2>/dev/null; then
		confirm_stop
	else
		say "warning: no leader has recorded the end of its audit log, so iapmesh verify audit fails until you accept that"
	fi
}

retire_unreachable() {
	! is_live || keep_machine "Its node still runs. Repair SSH."
	keep_majority_of_disks
	briefly may_erase '.unsure | not' || keep_machine "$(cat "$here/why")"
	may_erase true && return

	# The leader compares the copies of the audit log, and refuses if records are missing.
	! read_status 2>/dev/null || delete_lost
	say "warning: its last audit records may be missing, so iapmesh verify audit fails until you accept that"
}

# keep_majority_of_disks counts the control nodes that earlier applies have erased. Without a leader, their successors
# cannot join, and the mesh cannot tell an erased node from a stopped one.
keep_majority_of_disks() {
	local earlier
	has_role control && ! read_status 2>/dev/null || return 0
	mkdir -p "$replaced_controls"
	earlier=$(find "$replaced_controls" -type f -exec basename {} \; | tr '\n' ,)
	may --erase '.code == "quorum"' "$earlier$name" || [ ! -e "$here/objections" ] || keep_machine "$(cat "$here/why")"
}

# keep_machine REASON... fails the replacement. Nodes that the same apply has stopped stay down, so that repeating it is
# refused for the same reason.
keep_machine() {
	! objections_are "length > 0 and all($about_records)" || override=$give_up_records
	die "its machine is not replaced. $* An apply without the replacement starts any stopped nodes. $override=$name"
}
