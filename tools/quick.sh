#!/usr/bin/env bash
# quick.sh LINTER [BASE] runs the unit tests of the packages that changed.sh prints, and lints these packages. It also
# runs the checks of the repository and the manual. `make quick` calls it.
set -euo pipefail
cd "$(dirname "$0")/.."
linter=$1 provider=./cmd/terraform-provider-iapmesh ingress=./cmd/iapmesh-ingress

changed=$(tools/changed.sh "${2:-}")
linted=() tested=(./testkit/repocheck ./docs) skipped=() in_provider=false in_ingress=false
for dir in $changed; do
	case $dir in
	"$provider" | "$provider"/*)
		in_provider=true
		continue
		;;
	"$ingress" | "$ingress"/*)
		in_ingress=true
		continue
		;;
	./cmd/iapmesh | ./integration | ./integration/* | ./e2e | ./e2e/*) skipped+=("$dir") ;; # whole meshes take minutes
	./cmd/iapmesh/internal/cli | ./cmd/iapmesh/internal/*cmd) tested+=("$dir") skipped+=(./cmd/iapmesh) ;;
	*) tested+=("$dir") ;;
	esac
	linted+=("$dir")
done

check_module() { (cd "$1" && go test -vet=off -short ./... && "$linter" run ./...); }

failed=()
go test -vet=off -short -parallel $((4 * $(getconf _NPROCESSORS_ONLN))) "${tested[@]}" || failed+=(tests)
if [ ${#linted[@]} -gt 0 ]; then
	"$linter" run "${linted[@]}" || failed+=(lint)
fi
if $in_provider; then
	check_module $provider || failed+=(provider)
fi
if $in_ingress; then
	check_module $ingress || failed+=(ingress)
fi

if [ -z "$changed" ]; then
	echo 'quick: no Go package has changed. BASE=COMMIT compares with an older commit.'
	echo 'quick: after a change to go.mod, the lint configuration or deploy/, run make check.'
elif [ ${#skipped[@]} -gt 0 ]; then
	echo "quick: not run: the tests of $(printf '%s\n' "${skipped[@]}" | sort -u | xargs); use make test-all or make e2e"
fi
if [ ${#failed[@]} -gt 0 ]; then
	echo "quick: FAILED: ${failed[*]}"
	exit 1
fi
