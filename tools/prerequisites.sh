#!/usr/bin/env bash
# prerequisites.sh [--list] TARGET... installs the programs that these make targets need on Debian 12. It installs only
# what is missing, and starts no service. With --list, it only prints the names of the Debian packages.
#
# Go and micromamba must be installed already. The targets download the rest from conda-forge and npm into .build/.
set -euo pipefail
cd "$(dirname "$0")/.."

targets='check, e2e, qualify, e2e-apps, e2e-release, e2e-docs, robustness, chaos, release'
packages=(ca-certificates git make)
needs_micromamba=false needs_terraform=false

fail() {
	echo "prerequisites: $*" >&2
	exit 1
}

# require TARGET... adds the prerequisites of each target.
require() {
	local target
	for target; do
		case $target in
		check)
			require e2e
			packages+=(
				gcc libc6-dev # the race detector
				shellcheck    # the scripts of the Terraform modules
				xz-utils      # an offline vulnerability database
			)
			;;
		e2e)
			needs_micromamba=true needs_terraform=true
			packages+=(
				chromium-headless-shell   # sign-in in a browser
				chromium libnss3-tools    # a browser that presents a device certificate
				curl jq                   # commands from the README
				e2fsprogs mount           # power cuts
				etcd-client etcd-server   # the external storage engine, and Kubernetes
				iproute2                  # the network of Kubernetes
				mariadb-server postgresql # database routes
				nftables                  # NAT
				nginx pgbouncer           # a shared cache and a connection pooler
				npm                       # axe-core, which checks the pages
				openssh-server            # SSH routes
				openssl procps            # the local Terraform module, and finding processes
				prometheus                # alerts and the dashboard
				python3-paramiko          # an SSH client that offers only a key or a password
				squid                     # a site behind an HTTP proxy
				strace                    # a disk that hangs
			)
			# The Python example of docs/api.md.
			packages+=(python3-grpcio python3-protobuf protobuf-compiler protobuf-compiler-grpc libprotobuf-dev)
			;;
		qualify) require e2e-apps e2e-release e2e-docs robustness chaos ;;
		e2e-apps)
			require e2e
			packages+=(
				ansible-core asciinema rclone rsync     # SSH and HTTP clients
				caddy haproxy tinyproxy-bin             # ingresses, load balancers and an HTTP proxy
				default-jdk-headless sysbench           # database clients
				libmariadb-java libpostgresql-jdbc-java # JDBC drivers
				docker-registry skopeo python3-pip      # registries and their clients
				firefox-esr                             # a second browser
				wine wine64 binutils-mingw-w64-x86-64   # the CLI for Windows
			)
			# Identity providers: OpenLDAP, SimpleSAMLphp, and LemonLDAP::NG with the optional modules that it loads.
			packages+=(
				libfaketime # lets the test advance their clocks
				slapd ldap-utils
				simplesamlphp php-cli php-ldap php-mbstring php-xml
				liblemonldap-ng-portal-perl libconvert-base32-perl libio-socket-timeout-perl libio-string-perl
				libdigest-hmac-perl libgd-securityimage-perl libimage-magick-perl
				libnet-ldap-perl libstring-random-perl libunicode-string-perl
			)
			;;
		e2e-release)
			require release
			needs_micromamba=true needs_terraform=true
			packages+=(
				awscli                        # emulated AWS
				curl openssh-client           # commands from the guides
				etcd-server iproute2 nftables # Kubernetes
				mmdebstrap systemd-container  # machines with systemd
				mount procps                  # their disks and processes
				iptables podman runc skopeo   # the container image
			)
			;;
		e2e-docs)
			needs_micromamba=true
			packages+=(chromium-headless-shell)
			;;
		robustness) ;;
		chaos) packages+=(mount strace iproute2 nftables) ;; # disks that are full or hang, and firewalls
		release) packages+=(apt-utils createrepo-c gpg gpg-agent gpgv jq rpm zip) ;; # signed repositories
		*) fail "unknown target \"$target\"; choose from: $targets" ;;
		esac
	done
}

is_installed() {
	# Node.js from other sources includes npm, and conflicts with Debian's package.
	if [ "$1" = npm ] && command -v npm >/dev/null; then
		return 0
	fi
	[[ $(dpkg-query -W -f='${Status}' "$1" 2>/dev/null) == *'ok installed'* ]]
}

install_packages() {
	local missing=() package
	for package in "${packages[@]}"; do
		is_installed "$package" || missing+=("$package")
	done
	[ ${#missing[@]} -gt 0 ] || return 0
	[ "$EUID" = 0 ] || fail "run this script as root to install: ${missing[*]}"

	# The tests start their own servers, so keep the packages from starting services.
	if [ ! -e /usr/sbin/policy-rc.d ]; then
		trap 'rm -f /usr/sbin/policy-rc.d' EXIT
		printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d
		chmod +x /usr/sbin/policy-rc.d
	fi

	echo "installing ${missing[*]}"
	apt-get update -qq
	DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends -o DPkg::Lock::Timeout=600 \
		"${missing[@]}" >/dev/null
}

# Debian has no Terraform. The Makefile adds .build/terraform/bin to PATH.
install_terraform() {
	if ! PATH=$PATH:.build/terraform/bin command -v terraform >/dev/null; then
		echo 'installing Terraform into .build/terraform'
		micromamba create -y -q -p "$PWD/.build/terraform" -c conda-forge terraform=1.15.5
	fi
}

usage="usage: tools/prerequisites.sh [--list] TARGET...; choose from: $targets"
list=false
case ${1:-} in
-h | --help) echo "$usage" && exit ;;
--list) list=true && shift ;;
esac
[ $# -gt 0 ] || fail "$usage"

require "$@"
read -ra packages <<<"$(printf '%s\n' "${packages[@]}" | sort -u | xargs)"
if $list; then
	printf '%s\n' "${packages[@]}"
	exit
fi

command -v apt-get >/dev/null || fail 'this system has no apt-get; run with --list and install the equivalent packages'
if $needs_micromamba && ! command -v micromamba >/dev/null; then
	fail 'install micromamba first: the tests use it to get the programs that Debian lacks'
fi

install_packages
if $needs_terraform; then
	install_terraform
fi
echo "the prerequisites are installed for: $*"
