package proclimit

import (
	"io/fs"
	"os"
	"path"
	"slices"
	"strconv"
	"strings"
	"syscall"
)

func systemMemory() int64 {
	return linuxMemory(os.DirFS("/"), rlimit, runtimeBytes("/memory/classes/total:bytes"))
}

// linuxMemory returns the lowest memory limit that the kernel imposes. mapped is the number of bytes that the
// Go runtime has mapped so far.
func linuxMemory(root fs.FS, rlimit func(resource int) int64, mapped int64) int64 {
	lowest := cgroupMemory(root)
	if physical := sizeField(read(root, "proc/meminfo"), "MemTotal:"); physical > 0 {
		lowest = min(lowest, physical)
	}

	// Resource limits also count mappings that hold no data, such as address space that the runtime reserves.
	for resource, field := range map[int]string{syscall.RLIMIT_AS: "VmSize:", syscall.RLIMIT_DATA: "VmData:"} {
		if limit := rlimit(resource); limit != Unlimited {
			overhead := max(0, sizeField(read(root, "proc/self/status"), field)-mapped)
			lowest = min(lowest, limit-overhead)
		}
	}
	return lowest
}

// cgroupMemory returns the lowest memory limit of the process's cgroups. See cgroups(7) for the formats.
func cgroupMemory(root fs.FS) int64 {
	lowest, mounts := Unlimited, read(root, "proc/self/mountinfo")
	for line := range strings.Lines(read(root, "proc/self/cgroup")) {
		// "4:memory:/pods/a" in cgroup v1, and "0::/pods/a" in v2.
		fields := strings.SplitN(strings.TrimSpace(line), ":", 3)
		if len(fields) < 3 || fields[1] != "" && !listsMemory(fields[1]) {
			continue
		}

		for _, dir := range cgroupDirs(mounts, fields[2], fields[1] == "") {
			for _, file := range []string{"memory.max", "memory.high", "memory.limit_in_bytes"} {
				lowest = min(lowest, parseLimit(read(root, path.Join(dir, file))))
			}
			// In v1, this also covers parents that a container cannot see.
			stat := read(root, path.Join(dir, "memory.stat"))
			lowest = min(lowest, parseLimit(fieldValue(stat, "hierarchical_memory_limit")))
		}
	}
	return lowest
}

// cgroupDirs returns the directories of a cgroup and of its visible parents.
func cgroupDirs(mountinfo, cgroup string, v2 bool) (dirs []string) {
	unescape := strings.NewReplacer(`\040`, " ", `\134`, `\`)
	for line := range strings.Lines(mountinfo) {
		// "40 36 0:36 /pods /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory"
		before, after, _ := strings.Cut(line, " - ")
		mount, kind := strings.Fields(before), strings.Fields(after)
		if len(mount) < 5 || len(kind) < 3 {
			continue
		}
		matches := v2 && kind[0] == "cgroup2" || !v2 && kind[0] == "cgroup" && listsMemory(kind[2])
		below, visible := strings.CutPrefix(cgroup+"/", strings.TrimSuffix(unescape.Replace(mount[3]), "/")+"/")
		if !matches || !visible {
			continue
		}

		dir := strings.TrimPrefix(unescape.Replace(mount[4]), "/")
		for name := range strings.SplitSeq(below, "/") { // the last name is empty
			dirs = append(dirs, dir)
			dir = path.Join(dir, name)
		}
	}
	return dirs
}

func listsMemory(list string) bool { return slices.Contains(strings.Split(list, ","), "memory") }

func parseLimit(text string) int64 {
	limit, err := strconv.ParseInt(strings.TrimSpace(text), 10, 64)
	if err != nil || limit <= 0 { // for example "max"
		return Unlimited
	}
	return limit
}

// sizeField returns the size in bytes from a line such as "MemTotal: 1024 kB", or 0 if there is no such line.
func sizeField(text, name string) int64 {
	kilobytes, _ := strconv.ParseInt(fieldValue(text, name), 10, 53)
	return kilobytes << 10
}

func fieldValue(text, name string) string {
	for line := range strings.Lines(text) {
		if fields := strings.Fields(line); len(fields) > 1 && fields[0] == name {
			return fields[1]
		}
	}
	return ""
}

// read returns the contents of a file, or "" if it cannot be read.
func read(root fs.FS, name string) string {
	content, _ := fs.ReadFile(root, name)
	return string(content)
}
