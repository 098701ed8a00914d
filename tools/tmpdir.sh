#!/bin/sh
# Prints the directory for the temporary files of tests. Meshes sync thousands of small files, which costs less in
# memory than on a disk. /dev/shm is used if TMPDIR is not set, and if it is large and can hold programs.
set -eu

has_room() { [ "$(df -Pk /dev/shm | awk 'NR == 2 {print $4}')" -ge $((8 * 1024 * 1024)) ]; }

if [ -z "${TMPDIR:-}" ] && [ -w /dev/shm ] && [ -r /proc/mounts ] && has_room &&
	! grep -q ' /dev/shm .*noexec' /proc/mounts; then
	echo /dev/shm
else
	echo "${TMPDIR:-/tmp}"
fi
