package e2e_test

import (
	endian "encoding/binary"
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// skewSource is added to the time package. It makes a process read its wall clock offset, in seconds, from
// a file. Writing the file steps the clock while the process runs, as an administrator or a time server
// would.
const skewSource = `package time

import (
	"syscall"
	"unsafe"
)

var skew *int64

func init() {
	fd, err := syscall.Open(mustEnv("CLOCK_SKEW"), syscall.O_RDONLY, 0)
	if err != nil {
		panic(err)
	}
	memory, err := syscall.Mmap(fd, 0, 8, syscall.PROT_READ, syscall.MAP_SHARED)
	if err != nil {
		panic(err)
	}
	skew = (*int64)(unsafe.Pointer(&memory[0]))
}

func mustEnv(name string) string {
	value, ok := syscall.Getenv(name)
	if !ok {
		panic(name + " is not set")
	}
	return value
}
`

// clock controls the wall clock offset of the processes whose CLOCK_SKEW variable names its file.
type clock struct {
	t    testing.TB
	file string
}

func newClock(t testing.TB) clock {
	t.Helper()
	c := clock{t, filepath.Join(t.TempDir(), "skew")}
	c.set(0)
	return c
}

func (c clock) set(offset time.Duration) {
	c.t.Helper()
	f, err := os.OpenFile(c.file, os.O_CREATE|os.O_WRONLY, 0o600)
	if err == nil {
		_, err = f.Write(endian.LittleEndian.AppendUint64(nil, uint64(offset/time.Second)))
	}
	if err != nil {
		c.t.Fatal(err)
	}
	_ = f.Close()
}

var buildingSkewable sync.Mutex

// buildSkewable builds an iapmesh binary whose clock can be skewed. The product has no such option, and the
// clock of a single process cannot be set, so the build overlays the standard library's time package to add
// an offset in time.Now. The first build recompiles everything, so it omits the cloud SDKs.
func buildSkewable(t testing.TB) string {
	t.Helper()
	buildingSkewable.Lock()
	defer buildingSkewable.Unlock()
	program := filepath.Join(os.Getenv(harness.SharedDirVariable), "iapmesh-skewable")
	if _, err := os.Stat(program); err == nil {
		return program
	}

	dir := t.TempDir()
	root, err := exec.Command("go", "env", "GOROOT").Output()
	if err != nil {
		t.Fatal(err)
	}
	original := filepath.Join(strings.TrimSpace(string(root)), "src", "time", "time.go")
	source, err := os.ReadFile(original)
	if err != nil {
		t.Fatal(err)
	}
	const now = "\tsec, nsec, mono := runtimeNow()\n"
	if !strings.Contains(string(source), now) {
		t.Fatalf("%s no longer has the line %q: update this test for the current implementation of time.Now", original, now)
	}

	write := func(name string, data []byte) string {
		path := filepath.Join(dir, name)
		if err := os.WriteFile(path, data, 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	overlay, err := json.Marshal(map[string]map[string]string{"Replace": {
		original: write("time.go",
			[]byte(strings.Replace(string(source), now, now+"\tif skew != nil {\n\t\tsec += *skew\n\t}\n", 1))),
		filepath.Join(filepath.Dir(original), "skew.go"): write("skew.go", []byte(skewSource)),
	}})
	if err != nil {
		t.Fatal(err)
	}

	build := exec.Command("go", "build", "-buildvcs=false", "-trimpath", "-overlay", write("overlay.json", overlay),
		"-tags", "nocloud", "-o", program, "../cmd/iapmesh")
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("build the binary with a skewable clock: %v\n%s", err, out)
	}
	return program
}

// skewsClock steps the clock of a running node by offset, and steps it back after the given duration.
func (tr *traffic) skewsClock(duration, offset time.Duration, s *server) {
	tr.cluster.T.Helper()
	skewed := buildSkewable(tr.cluster.T)
	c := newClock(tr.cluster.T)
	s.stop()
	s.program, s.env = skewed, []string{"CLOCK_SKEW=" + c.file}
	s.starts()
	s.isReady()

	c.set(offset)
	lasts(duration)
	c.set(0)
	s.isReady()

	s.stop()
	s.program, s.env = "", nil
	s.starts()
}
