#!/usr/bin/env bash
# qualify.sh [SUITE...] runs the test suites that are too slow for `make check`, by default all of them, and prints a
# table of the results. `make qualify` calls it. A suite is a make target that prints the output of `go test -v`.
#
# The exit status is 0 if every suite passed, 1 if not, 2 for an unknown suite, and 130 after an interrupt.
set -euo pipefail
cd "$(dirname "$0")/.."

all=(e2e-docs robustness chaos e2e-apps e2e-release) # shortest first
logs=.build/qualify
# The lines to show while a suite runs: top-level tests, chaos scenarios and robustness seeds.
progress='^=== (RUN|CONT) +[^/]+$|^--- (PASS|FAIL|SKIP): |: (PASSED|FAILED): |: seed [0-9]+ (passed|failed)'

export CI=true # tests fail instead of skipping if a required program is missing
export ROBUSTNESS=${ROBUSTNESS:-10m} CHAOS=${CHAOS:-10m}

interrupted=false

# stop GROUP terminates a process group, and kills the processes that are still there after ten seconds.
stop() {
	local deadline=$((SECONDS + 10))

	kill -TERM -- "-$1" || return 0
	while kill -CONT -- "-$1" && ((SECONDS < deadline)); do # a paused process cannot handle the signal
		sleep 0.1
	done
	kill -KILL -- "-$1"
} 2>/dev/null

# run SUITE LOG runs a suite, shows its tests as they start and finish, and returns the exit status of make.
run() {
	local group status=0

	set -m # gives the suite its own process group, so that one signal reaches all of its processes
	(make --no-print-directory "$1" 2>&1 | tee "$2" |
		{ grep -aE --line-buffered "$progress" || true; }) </dev/null &
	group=$!
	set +m

	$interrupted || wait "$group" || status=$? # an interrupt makes wait return
	stop "$group"
	return $status
}

# tests RESULT LOG prints the names of the tests with this result. A test with subtests is represented by its
# subtests, because Go reports it as passed even if all of them were skipped.
tests() {
	awk -v result="$1:" '
		$1 == "---" && $2 ~ /^(PASS|FAIL|SKIP):$/ {
			if ($2 == result) names[count++] = $3
			if ($2 == result || result == "PASS:")
				for (name = $3; sub(/\/[^\/]*$/, "", name);) parent[name] = 1
		}
		END { for (i = 0; i < count; i++) if (!(names[i] in parent)) print names[i] }' "$2"
}

row() { printf '%-12s %-12s %8s %7s %8s  %-31s %s\n' "$@"; }

case ${1:-} in -h | --help)
	echo "usage: make qualify [SUITES='SUITE...']; choose from: ${all[*]}"
	exit
	;;
esac

[ $# -gt 0 ] || set -- "${all[@]}"
for suite; do
	if [[ $suite == *' '* || " ${all[*]} " != *" $suite "* ]]; then
		echo "qualify: unknown suite \"$suite\"; choose from: ${all[*]}" >&2
		exit 2
	fi
done

mkdir -p $logs
trap 'interrupted=true' INT TERM HUP
rows=() exit_status=0
for suite; do
	if $interrupted; then
		rows+=("$(row "$suite" 'not run' - - - - -)")
		continue
	fi

	log=$logs/$suite.log start=$SECONDS status=0
	printf '\n==> %s (full output in %s)\n' "$suite" "$log"
	: >"$log"
	run "$suite" "$log" || status=$?

	seconds=$((SECONDS - start))
	duration=$(printf '%dm%02ds' $((seconds / 60)) $((seconds % 60)))
	passed=$(tests PASS "$log" | wc -l) skipped=$(tests SKIP "$log" | wc -l)
	failed=$(tests FAIL "$log" | paste -sd ' ' -)

	if $interrupted; then
		result=INTERRUPTED
	elif [ $status != 0 ] || [ -n "$failed" ]; then
		result=FAILED
		[ -n "$failed" ] || tail -n 20 "$log" # such as a build error
	elif ((passed == 0)); then
		result='NO TESTS RAN'
	else
		result=passed
	fi
	[ "$result" = passed ] || exit_status=1

	printf '<== %s: %s\n' "$suite" "$result"
	rows+=("$(row "$suite" "$result" "$duration" "$passed" "$skipped" "$log" "${failed:--}")")
done

echo
row SUITE RESULT DURATION PASSED SKIPPED LOG 'FAILED TESTS'
printf '%s\n' "${rows[@]}"
! $interrupted || exit 130
exit $exit_status
