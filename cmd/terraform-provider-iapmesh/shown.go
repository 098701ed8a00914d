package main

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"github.com/hashicorp/terraform-plugin-go/tfprotov6"
)

// shownWarnings remembers which warnings the running Terraform command has received.
//
// terraform apply starts one provider process to validate, one to plan and one to apply. The last process is
// asked to plan each resource again, and the protocol does not distinguish that request from the first plan.
// The processes therefore share a file in Terraform's data directory. Its first line identifies the command,
// and each further line is the digest of one paragraph of a warning. If the file cannot be used, warnings are
// only repeated, never lost.
type shownWarnings struct {
	file    string
	command string // empty if the command cannot be identified

	mu      sync.Mutex
	earlier map[string]bool // digests from earlier processes; nil until the file is read; guarded by mu
}

// dataDir returns Terraform's data directory.
func dataDir() string { return cmp.Or(os.Getenv("TF_DATA_DIR"), ".terraform") }

func newShownWarnings() *shownWarnings {
	s := &shownWarnings{file: filepath.Join(dataDir(), "iapmesh-warnings")}

	// A process ID is not enough, because every job in a CI container may get the same one.
	if started := processStart(os.Getppid()); started != "" {
		s.command = fmt.Sprint(os.Getppid(), " ", started)
	}
	return s
}

// filter drops each warning whose whole detail an earlier process has sent within the same scope, and records
// the other warnings.
func (s *shownWarnings) filter(scope string, all []*tfprotov6.Diagnostic) []*tfprotov6.Diagnostic {
	return slices.DeleteFunc(all, func(d *tfprotov6.Diagnostic) bool {
		if d.Severity != tfprotov6.DiagnosticSeverityWarning || s.command == "" {
			return false
		}

		// The apply reports some of the plan's findings under another summary, so compare only the details.
		var digests []string
		for paragraph := range strings.SplitSeq(d.Detail, "\n\n") {
			digests = append(digests, fmt.Sprintf("%x", sha256.Sum256([]byte(scope+"\x00"+paragraph))))
		}
		return !s.record(digests)
	})
}

// record stores digests for later processes, and reports whether any of them is new.
func (s *shownWarnings) record(digests []string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.earlier == nil {
		s.load()
	}
	digests = slices.DeleteFunc(digests, func(digest string) bool { return s.earlier[digest] })
	if len(digests) == 0 {
		return false
	}

	if f, err := os.OpenFile(s.file, os.O_WRONLY|os.O_APPEND, 0); err == nil {
		_, _ = fmt.Fprintln(f, strings.Join(digests, "\n"))
		_ = f.Close()
	}
	return true
}

// load reads the file if it belongs to this command, and otherwise starts a new file.
func (s *shownWarnings) load() {
	s.earlier = map[string]bool{}

	data, _ := os.ReadFile(s.file)
	command, digests, _ := strings.Cut(string(data), "\n")
	if command != s.command {
		_ = os.WriteFile(s.file, []byte(s.command+"\n"), 0o600)
		return
	}

	for digest := range strings.FieldsSeq(digests) {
		s.earlier[digest] = true
	}
}
