package userclient

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"net"
	"net/http"
	"net/url"
	"os"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/system"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/signin/login"
)

const (
	// AutoSignInWait is how long an automatic sign-in waits for the user. It is shorter than confirmFor,
	// because a forgotten tab keeps other commands from opening one.
	AutoSignInWait = 3 * time.Minute
	// pauseAfterFailure is how long no process opens the browser after an automatic sign-in has failed. It
	// covers the stragglers of a parallel job, and programs such as kubectl that retry at once.
	pauseAfterFailure = 15 * time.Second
	lockPollInterval  = 100 * time.Millisecond
)

// ErrOtherMesh is wrapped by the error for a host that the user's mesh does not serve.
var ErrOtherMesh = fault.New(fault.Unauthenticated, "is not an application of your mesh")

// RememberedHost returns the sign-in host of the last login, even if that login has ended or the user has
// signed out. It includes the port unless it is 443. It returns "" if the user has never signed in.
func RememberedHost() string {
	// signInFile comes first, because release 0.8 signs in without writing meshFile.
	for _, name := range []string{signInFile, meshFile} {
		var last rememberedMesh
		if read(name, &last) == nil && last.SignInHost != "" {
			return last.SignInHost
		}
	}
	return ""
}

// Address returns a host name with the HTTPS port of the remembered mesh.
func Address(name string) string { return signIn{SignInHost: RememberedHost()}.address(name) }

// checkHost asks a mesh's sign-in host whether the mesh serves host. Asking host itself would prove nothing.
// The error wraps ErrOtherMesh if the answer is no. Any other error means that there was no answer.
func (c Client) checkHost(ctx context.Context, signInHost, host string) error {
	if host == signInHost {
		return nil
	}

	address := "https://" + signInHost + login.PathHost + "?" + url.Values{"name": {hostName(host)}}.Encode()
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, address, http.NoBody)
	if err != nil {
		return fault.New(fault.Invalid, "ask %s: %w", signInHost, err)
	}

	var answer login.HostAnswer
	if err := c.do(r, &answer); err != nil {
		return err
	}
	if !answer.Served {
		return fault.New(fault.Unauthenticated, "%s %w (%s)", host, ErrOtherMesh, signInHost)
	}
	return nil
}

func httpsPort(host string) string {
	_, port, _ := net.SplitHostPort(host) // without a port, the result is empty
	return cmp.Or(port, "443")
}

// AutoSignIn signs the user in at the remembered mesh when a call needs a login. Of all processes and
// goroutines that need a login at the same time, one opens the browser and the others share its result.
type AutoSignIn struct {
	Client Client
	// Browse opens a URL in the browser, and returns an error if it could not. It may block while the browser
	// is open.
	Browse func(address string) error
	// Waiting is called when another command is already signing in.
	Waiting func()

	mu sync.Mutex
	// gaveUpOn is the login with which a sign-in last failed. Otherwise a connection pool behind a local port
	// would open tabs all night.
	gaveUpOn *time.Time
}

// Do runs call. If call returns Unauthenticated, Do signs in and runs call once more. host is the host that
// call contacts, or "" for the sign-in host. Do never signs in for a host of another mesh. Errors that a new
// login would cure have the kind Unauthenticated.
func (a *AutoSignIn) Do(ctx context.Context, host string, call func() error) error {
	used := loginTime()
	refusal := call()
	signInHost := RememberedHost()
	if !fault.Is(refusal, fault.Unauthenticated) || errors.Is(refusal, ErrOtherMesh) || signInHost == "" {
		return refusal
	}

	host = cmp.Or(host, signInHost)
	if httpsPort(host) != httpsPort(signInHost) {
		return refusal
	}
	if err := a.Client.checkHost(ctx, signInHost, host); errors.Is(err, ErrOtherMesh) {
		return err
	} else if fault.Is(err, fault.Unavailable) {
		return fault.New(fault.Unauthenticated, "%w\nthe sign-in host is unavailable: %w", refusal, err)
	} else if err != nil {
		return refusal
	}

	if err := a.replaceLogin(ctx, signInHost, used); err != nil {
		return fault.New(fault.Unauthenticated, "%w\n%w", refusal, err)
	}

	used = loginTime()
	err := call()
	if fault.Is(err, fault.Unauthenticated) { // yet another login would be refused too
		a.giveUp(used)
		markFailure()
	}
	return err
}

// replaceLogin returns nil once there is a login other than the refused one.
func (a *AutoSignIn) replaceLogin(ctx context.Context, signInHost string, refused time.Time) error {
	unlock, waited, err := a.lock(ctx, refused)
	if err != nil {
		return err
	}
	defer unlock() //nolint:errcheck // closing the file releases the lock in any case

	switch {
	case !loginTime().Equal(refused):
		return nil
	case waited, a.gaveUp(refused):
		a.giveUp(refused)
		return errors.New("the automatic sign-in did not succeed")
	case time.Since(modTime(failureFile)).Abs() < pauseAfterFailure:
		return errors.New("an automatic sign-in failed a moment ago")
	}

	browsing, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	go watchSignIn(browsing, stop, refused)
	_, err = a.Client.SignIn(browsing, signInHost, func(address string) {
		go func() { // may run until the user closes the browser
			if err := a.Browse(address); err != nil {
				stop(err)
			}
		}()
	})
	if err == nil || !loginTime().Equal(refused) {
		return nil
	}

	err = cmp.Or(context.Cause(browsing), err)
	if ctx.Err() == nil && !errors.Is(err, errCallerGone) { // after Ctrl-C, the user may try again at once
		a.giveUp(refused)
		markFailure()
	}
	return err
}

var errCallerGone = errors.New("the program that needed the sign-in has exited")

// watchSignIn stops a sign-in that has become pointless: another command has replaced the login, the program
// that started this one has been killed, or the user does not respond.
func watchSignIn(ctx context.Context, stop context.CancelCauseFunc, refused time.Time) {
	parent, began := os.Getppid(), time.Now()
	for range wait.Ticks(ctx, lockPollInterval) {
		switch {
		case !loginTime().Equal(refused):
			stop(nil)
		case os.Getppid() != parent:
			stop(errCallerGone)
		case time.Since(began) >= AutoSignInWait:
			stop(errors.New("the sign-in was not confirmed in time"))
		}
	}
}

// lock takes the sign-in lock, which the operating system releases if the process dies. It returns without
// the lock as soon as the refused login has been replaced, as by "iapmesh login" in another terminal.
func (a *AutoSignIn) lock(
	ctx context.Context, refused time.Time,
) (unlock func() error, waited bool, _ error) {
	name, err := path(lockFile)
	if err != nil {
		return nil, false, err
	}

	// The holder gives up before this deadline, unless it is suspended.
	deadline := time.Now().Add(AutoSignInWait + time.Minute)
	for ; loginTime().Equal(refused); waited = true {
		unlock, err := atomicfile.Lock(os.OpenFile(name, os.O_RDWR|os.O_CREATE, 0o600))
		if !errors.Is(err, system.ErrLocked) || time.Now().After(deadline) {
			return unlock, waited, err
		}

		if !waited {
			a.Waiting()
		}
		if err := wait.Sleep(ctx, lockPollInterval); err != nil {
			return nil, true, err
		}
	}
	return func() error { return nil }, waited, nil
}

func (a *AutoSignIn) giveUp(login time.Time) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.gaveUpOn = &login
}

func (a *AutoSignIn) gaveUp(login time.Time) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.gaveUpOn != nil && a.gaveUpOn.Equal(login)
}

func markFailure() { _, _ = writeText(failureFile, nil) } // without the file, there is at worst another tab

// loginTime identifies the stored login by when it was written. The session ID would not do, because a
// browser can hand out the same session again. The result is zero if there is no login.
func loginTime() time.Time { return modTime(signInFile) }

func modTime(name string) time.Time {
	var info fs.FileInfo
	file, err := path(name)
	if err == nil {
		info, err = os.Stat(file)
	}
	if err != nil {
		return time.Time{}
	}
	return info.ModTime()
}
