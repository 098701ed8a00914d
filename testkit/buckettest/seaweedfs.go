package buckettest

import (
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httputil"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"
)

// startSeaweedFS starts SeaweedFS, creates the bucket, and returns a reverse proxy to its S3 port. Its flags
// keep SeaweedFS from listening on the machine's public address.
func startSeaweedFS(t testing.TB, weed string) http.Handler {
	t.Helper()
	if _, err := os.Stat(weed); err != nil {
		t.Skipf("conda-forge's seaweedfs is missing: %v", err)
	}
	dir, err := os.MkdirTemp("", "weed") // Unix socket paths must be short
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })

	identities := File(t, fmt.Sprintf(`{"identities": [{"name": "test", "actions": ["Read", "Write", "List"],
		"credentials": [{"accessKey": %q, "secretKey": %q}]}]}`, AccessKeyID, SecretAccessKey))
	args := []string{
		"server", "-dir=" + dir, "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false",
		"-master.peers=none", "-master.volumeSizeLimitMB=64", "-volume.max=32", "-volume.minFreeSpace=0",
		"-filer", "-filer.localSocket=" + dir + "/filer.sock", "-s3", "-s3.config=" + identities,
		"-s3.localSocket=" + dir + "/s3.sock", "-s3.port.iceberg=0",
	}

	addresses := map[string]string{}
	for _, flag := range []string{"master.port", "master.port.grpc", "volume.port", "volume.port.grpc",
		"filer.port", "filer.port.grpc", "s3.port", "s3.port.grpc"} {
		port := reservePort(t)
		args, addresses[flag] = append(args, fmt.Sprintf("-%s=%d", flag, port)), fmt.Sprint("127.0.0.1:", port)
		// SeaweedFS also creates a Unix socket at a fixed path.
		if server, ok := strings.CutSuffix(flag, ".port.grpc"); ok {
			t.Cleanup(func() { os.Remove(fmt.Sprintf("/tmp/seaweedfs-%s-grpc-%d.sock", server, port)) })
		}
	}

	output, err := os.Create(filepath.Join(dir, "output"))
	if err != nil {
		t.Fatal(err)
	}
	defer output.Close()
	cmd := exec.Command(weed, args...)
	cmd.Dir, cmd.Stdout, cmd.Stderr = dir, output, output
	cmd.Env = []string{"HOME=" + dir, "TMPDIR=" + dir, "AWS_EC2_METADATA_DISABLED=true"}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		cmd.Process.Kill()
		cmd.Wait()
	})

	// Writing the first file through the filer creates the bucket.
	probe := "http://" + addresses["filer.port"] + "/buckets/" + Bucket + "/probe"
	for _, step := range []struct {
		method, url string
		status      int
	}{
		{http.MethodPut, probe, http.StatusCreated},
		{http.MethodDelete, probe, http.StatusNoContent},
		{http.MethodGet, "http://" + addresses["s3.port"] + "/" + Bucket, http.StatusForbidden},
	} {
		if err := await(step.method, step.url, step.status); err != nil {
			text, _ := os.ReadFile(output.Name())
			t.Fatalf("SeaweedFS did not start: %v\n%s", err, text)
		}
	}

	return &httputil.ReverseProxy{ErrorLog: log.New(io.Discard, "", 0), Rewrite: func(r *httputil.ProxyRequest) {
		r.Out.URL.Scheme, r.Out.URL.Host = "http", addresses["s3.port"] // keep the signed Host header
	}}
}

// reservePort binds a port without listening on it, until the test ends. Linux then does not assign it as a
// free port, but still lets a server listen on it.
func reservePort(t testing.TB) int {
	t.Helper()
	fd, err := syscall.Socket(syscall.AF_INET, syscall.SOCK_STREAM, 0)
	if err != nil {
		t.Fatal(err)
	}
	syscall.CloseOnExec(fd)
	t.Cleanup(func() { syscall.Close(fd) })

	syscall.SetsockoptInt(fd, syscall.SOL_SOCKET, syscall.SO_REUSEADDR, 1)
	if err := syscall.Bind(fd, &syscall.SockaddrInet4{Addr: [4]byte{127, 0, 0, 1}}); err != nil {
		t.Fatal(err)
	}
	bound, err := syscall.Getsockname(fd)
	if err != nil {
		t.Fatal(err)
	}
	return bound.(*syscall.SockaddrInet4).Port
}

// await repeats a request until the response has the given status.
func await(method, url string, status int) error {
	client := &http.Client{Timeout: time.Minute, Transport: &http.Transport{DisableKeepAlives: true}}
	tick := time.NewTicker(100 * time.Millisecond)
	defer tick.Stop()

	for deadline := time.Now().Add(3 * time.Minute); ; <-tick.C {
		r, _ := http.NewRequest(method, url, strings.NewReader("probe"))
		response, err := client.Do(r)
		if err == nil {
			response.Body.Close()
			if response.StatusCode == status {
				return nil
			}
			err = fmt.Errorf("%s %s: %s", method, url, response.Status)
		}
		if time.Now().After(deadline) {
			return err
		}
	}
}
