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
	"github.com/iapmesh/iapmesh/node/signins"
)

const (
	keyringService = "iapmesh"
	storeFor       = 2 * time.Second // a locked keyring asks for a password, perhaps where nobody sees it
)

// store writes a sign-in, its key into the system's keyring if that answers. It says where the key is.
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

// secret proves to a host that it belongs to the sign-in.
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

// askKeyring calls f with the name of this configuration's entry, and waits no longer than the time given.
func askKeyring(patience time.Duration, f func(account string) (string, error)) (string, error) {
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
	go func() { // nothing can interrupt it; it ends with the process
		value, err := f(account)
		done <- result{value, err}
	}()
	select {
	case r := <-done:
		return r.value, r.err
	case <-time.After(patience):
		return "", errors.New("it is not responding")
	}
}

// hasSessionBus reports whether a keyring can be there. Without a bus, go-keyring would start one that nobody
// ends.
func hasSessionBus() bool {
	if runtime.GOOS == "darwin" || runtime.GOOS == "windows" || os.Getenv("DBUS_SESSION_BUS_ADDRESS") != "" {
		return true
	}
	_, err := os.Stat(fmt.Sprintf("/run/user/%d/bus", os.Getuid()))
	return err == nil
}
