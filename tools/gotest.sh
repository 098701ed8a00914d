#!/usr/bin/env bash
# gotest.sh GOTESTSUM [FLAG...] -- PACKAGE... runs go test under gotestsum, which prints each package as it finishes
# and ends with a summary of the failures. The Terraform provider is a separate module and needs a second go test,
# whose results go into the same summary.
set -euo pipefail
provider=./cmd/terraform-provider-iapmesh

# gotestsum invokes this script again, once to run the tests and once after printing its summary.
case $1 in
--json) shift ;;
--after)
	if [ "$TESTS_TOTAL" = "$TESTS_SKIPPED" ]; then
		echo 'WARNING: no test ran. Check the -run pattern, use make test-all for a long test, or add -v to see why.'
	fi
	exit
	;;
*)
	case " $* " in *' -v '* | *' -list'* | *' -bench'*) export GOTESTSUM_FORMAT=standard-verbose ;; esac
	exec "$1" --format-hide-empty-pkg --hide-summary=skipped --post-run-command "$0 --after" \
		--raw-command -- "$0" --json "${@:2}"
	;;
esac
trap 'exit 130' INT # on Ctrl-C, do not continue with the provider's tests

flags=(-json -vet=off) # `make lint` runs go vet; running it here would analyze all dependencies again
while [ "$1" != -- ]; do
	flags+=("$1")
	shift
done
shift

packages=() with_provider=false
for package; do
	if [ "$package" = "$provider/..." ]; then with_provider=true; else packages+=("$package"); fi
done

status=0
go test "${packages[@]}" "${flags[@]}" || status=$?
if $with_provider; then
	go test -C $provider ./... "${flags[@]}" || status=$?
fi
exit $status
