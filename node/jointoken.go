package node

import (
	"bytes"
	"context"
	"errors"
	"os"
	"os/exec"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/system"
	"github.com/iapmesh/iapmesh/internal/text/usertext"
	"github.com/iapmesh/iapmesh/keyring"
)

// JoinToken specifies the source of the token issued by this machine's platform. At most one field may be
// set. The token is read for each join attempt and is never stored.
type JoinToken struct {
	File string `yaml:"file"` // any file mode is accepted, since Kubernetes sets it
	// Command is a program that prints the token, followed by its arguments. It is run without a shell.
	Command []string `yaml:"command"`
}

const (
	tokenRetry   = 3 * time.Second // delay between rounds of attempts, which may run a command
	tokenTimeout = 30 * time.Second
	// tokenGrace is how long to wait for child processes of the token command that keep its stdout open.
	tokenGrace = time.Second
)

// validateKey validates join.key. An empty key is valid, because only a node that has not joined yet needs
// one. Errors never include the key.
func (j *Join) validateKey() error {
	switch {
	case j.Key == Credential{}:
		return nil
	case j.Key.Text == "":
		return j.Key.Validate("join.key")
	case j.Key != Credential{Text: j.Key.Text}:
		return diag.FieldError("join.key", ": set exactly one of text, file, env, fd and credential")
	}
	if key, err := keyring.ParseSecret(j.Key.Text); err != nil || !key.IsPublic() {
		return diag.FieldError("join.key.text", ": expected a complete key that begins with iapj_ (iapmesh issue "+
			"key --issuer). Any other key is a secret and belongs in a file")
	}
	return nil
}

func (t JoinToken) isZero() bool { return t.File == "" && len(t.Command) == 0 }

func (t JoinToken) validate() error {
	switch {
	case t.File != "" && len(t.Command) > 0:
		return diag.FieldError("join.token", ": set file or command, not both")
	case len(t.Command) > 0 && t.Command[0] == "":
		return diag.FieldError("join.token.command", ": the first element must be the program to run")
	}
	return nil
}

// read returns the current token. All errors are Unavailable, because the platform may provide the token
// late. They never include the data that was read.
func (t JoinToken) read(ctx context.Context) (string, error) {
	read := t.readFile
	if t.File == "" {
		read = t.runCommand
	}
	data, err := read(ctx)
	if err != nil {
		return "", fault.New(fault.Unavailable, "join.token: %s", err.Error())
	}
	token := string(bytes.TrimSpace(data))
	foreign := func(r rune) bool { return r <= ' ' || r > '~' }
	if strings.Count(token, ".") != 2 || strings.ContainsFunc(token, foreign) {
		return "", fault.New(fault.Unavailable, "join.token: the content (%d bytes) is not a single "+
			"JSON Web Token", len(data))
	}
	return token, nil
}

func (t JoinToken) readFile(context.Context) ([]byte, error) {
	f, err := os.Open(t.File)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return usertext.Read(t.File, f, keyring.MaxJoinToken)
}

// runCommand runs the token command and returns its output. Standard error is discarded because it could
// contain the token.
func (t JoinToken) runCommand(ctx context.Context) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, tokenTimeout)
	defer cancel()
	var out tokenOutput
	cmd := exec.CommandContext(ctx, t.Command[0], t.Command[1:]...)
	cmd.Stdout, cmd.WaitDelay = &out, tokenGrace
	system.KillWithChildren(cmd)
	if err := cmd.Run(); err != nil {
		return nil, fault.New(fault.Unavailable, "command %s: %w. Run it manually to see its output", t.Command[0],
			errors.Join(err, ctx.Err()))
	}
	return usertext.Read("the output of "+t.Command[0], bytes.NewReader(out), keyring.MaxJoinToken)
}

// tokenOutput is a writer that keeps at most one byte more than the maximum token size, so that oversized
// output can be detected.
type tokenOutput []byte

func (o *tokenOutput) Write(p []byte) (int, error) {
	*o = append(*o, p[:min(len(p), keyring.MaxJoinToken+1-len(*o))]...)
	return len(p), nil
}
