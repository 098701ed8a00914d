#!/bin/sh
# Prints the directory for temporary test files. Test meshes sync thousands of small files, which is cheaper in memory
# than on disk, so /dev/shm is used if TMPDIR is unset and /dev/shm is large enough and allows executables.
set -eu

has_room() { [ "$(df -Pk /dev/shm | awk 'NR == 2 {print $4}')" -ge $((8 * 1024 * 1024)) ]; }

if [ -z "${TMPDIR:-}" ] && [ -w /dev/shm ] && [ -r /proc/mounts ] && has_room &&
	! grep -q ' /dev/shm .*noexec' /proc/mounts; then
	echo /dev/shm
else
	echo "${TMPDIR:-/tmp}"
fi
