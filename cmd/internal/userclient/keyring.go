package userclient

import (
	"errors"
	"fmt"
	"os"
	"runtime"
	"strings"
	"time"

	"github.com/zalando/go-keyring"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/signin/signins"
)

const (
	keyringService = "iapmesh"
	storeFor       = 2 * time.Second // a locked keyring may block on a password prompt that no one sees
)

// store saves a sign-in, putting its key in the system keyring if the keyring responds. It returns a
// description of where the key is stored.
func store(in signIn) (at string, err error) {
	if at, err = path(signInFile); err != nil {
		return "", err
	}
	if _, err := askKeyring(storeFor, func(account string) (string, error) {
		return "", keyring.Set(keyringService, account, in.Key)
	}); err == nil {
		in.Key, at = "", "the system's keyring"
	}
	return at, write(signInFile, in)
}

// secret returns the sign-in's renewal secret for a host.
func (c Client) secret(in signIn, host string) (string, error) {
	key, err := c.renewalKey(in)
	if err != nil {
		return "", err
	}
	return signins.RenewalSecret(key, strings.TrimSuffix(host, ".")), nil
}

func (c Client) renewalKey(in signIn) (string, error) {
	if in.Key != "" {
		return in.Key, nil
	}
	key, err := askKeyring(c.Timeout, func(account string) (string, error) {
		return keyring.Get(keyringService, account)
	})
	switch {
	case errors.Is(err, keyring.ErrNotFound):
		return "", fault.New(fault.Unauthenticated, "the sign-in is no longer in the system's keyring")
	case err != nil:
		return "", fault.New(fault.Unavailable, "read the sign-in from the system's keyring: %w: unlock the "+
			"keyring, or sign in again", err)
	}
	return key, nil
}

// askKeyring calls f with the keyring account name for this configuration directory, and gives up after the
// given timeout.
func askKeyring(timeout time.Duration, f func(account string) (string, error)) (string, error) {
	account, err := path(signInFile)
	if err != nil {
		return "", err
	}
	if !hasSessionBus() {
		return "", errors.New("there is no session bus")
	}

	type result struct {
		value string
		err   error
	}
	done := make(chan result, 1)
	go func() { // f cannot be canceled, so this may run until the process exits
		value, err := f(account)
		done <- result{value, err}
	}()

	select {
	case r := <-done:
		return r.value, r.err
	case <-time.After(timeout):
		return "", errors.New("it is not responding")
	}
}

// hasSessionBus reports whether a keyring might be available. Without a D-Bus session bus, go-keyring would
// start one and leave it running.
func hasSessionBus() bool {
	if runtime.GOOS == "darwin" || runtime.GOOS == "windows" || os.Getenv("DBUS_SESSION_BUS_ADDRESS") != "" {
		return true
	}
	_, err := os.Stat(fmt.Sprintf("/run/user/%d/bus", os.Getuid()))
	return err == nil
}
