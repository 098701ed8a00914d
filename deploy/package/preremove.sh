#!/bin/sh
# deb passes the argument "remove" or "upgrade". rpm passes 0 for a removal and 1 for an upgrade.
set -e
case "$1" in remove | 0) [ ! -d /run/systemd/system ] || systemctl disable --now iapmesh.service ;; esac
