package storedcert

import (
	"cmp"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/keypair"
	"github.com/iapmesh/iapmesh/internal/text/pemtext"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/hostpattern"
	"github.com/iapmesh/iapmesh/node/state"
)

// CheckValue validates a new value for a secret. It accepts any value if Settings.certificates does not name
// the secret.
func (c Copy) CheckValue(v *state.View, value []byte, now time.Time) error {
	settings := v.Config.Settings
	if !slices.Contains(Named(settings), c.Name) {
		return nil
	}

	pair, err := c.parse(value)
	if err == nil {
		err = cmp.Or(c.checkUse(v.Keyring, &pair, settings), checkValidity(&pair, now))
	}
	if err != nil {
		err = fault.New(fault.Invalid, "%s lists this secret in certificates: %w", settings.Ref(), err)
		return fault.About(err, diag.Secret.Ref(c.Name))
	}
	return nil
}

// Change is a proposed change to the Settings.
type Change struct {
	Before *state.View
	After  *resource.Settings // nil if there are none
	Now    time.Time
	Undo   bool // an undo may restore the name of a certificate that has expired since
}

// Check validates the secrets that the change newly names, and checks that no stored certificate covers a new
// console host. A secret that does not exist yet is validated when it is set.
func (ch Change) Check(o Opener) error {
	if ch.After == nil {
		return nil
	}

	keys, before := ch.Before.Keyring, ch.Before.Config.Settings
	known := Named(before)
	newHosts := slices.DeleteFunc(slices.Clone(ch.After.Console.Hosts), func(host string) bool {
		return before != nil && slices.Contains(before.Console.Hosts, host)
	})

	var errs []error
	for _, c := range All(keys, ch.After) {
		var err error
		if !slices.Contains(known, c.Name) {
			err = ch.checkNew(c, o)
		} else if len(newHosts) > 0 {
			err = c.checkNewHosts(keys, o, newHosts)
		}
		if err != nil {
			errs = append(errs, fault.About(fault.New(fault.Invalid, "%s: certificates: %w", ch.After.Ref(), err),
				diag.Resource("Settings").Ref(ch.After.Name), diag.Secret.Ref(c.Name)))
		}
	}
	return errors.Join(errs...)
}

func (ch Change) checkNew(c Copy, o Opener) error {
	pair, err := c.Open(ch.Before.Keyring, o)
	if err != nil {
		return err
	}

	err = c.checkUse(ch.Before.Keyring, &pair, ch.After)
	if ch.Undo {
		return err
	}
	return cmp.Or(err, checkValidity(&pair, ch.Now))
}

func (c Copy) checkNewHosts(keys *keyring.Snapshot, o Opener, consoleHosts []string) error {
	pair, err := c.Open(keys, o)
	if err != nil {
		return err
	}
	return checkConsole(&pair, consoleHosts)
}

// checkUse runs the checks that do not depend on the time.
func (c Copy) checkUse(keys *keyring.Snapshot, pair *keypair.Pair, s *resource.Settings) error {
	return cmp.Or(c.checkRegion(keys), checkContents(pair), checkConsole(pair, s.Console.Hosts))
}

// checkRegion refuses a copy for a private region, whose proxies must not be able to impersonate the mesh.
func (c Copy) checkRegion(keys *keyring.Snapshot) error {
	region, _ := keyring.RegionOfGroup(c.Secret.RecipientGroup)
	if region != "" && slices.Contains(slices.Collect(keys.PrivateRegions), region) {
		return fmt.Errorf("secret %s is for a private region, whose proxies serve no users and must not hold "+
			"the key: store the certificate only for other regions", c)
	}
	return nil
}

// checkContents refuses a certificate that browsers would reject for any host.
func checkContents(pair *keypair.Pair) error {
	if len(pair.Names()) == 0 {
		return fmt.Errorf("the certificate in %s is for no host, because it has no subjectAltName: get a "+
			"certificate that lists your hosts there", pair.File)
	}

	if usage := pair.Leaf.ExtKeyUsage; len(usage) > 0 && !slices.Contains(usage, x509.ExtKeyUsageServerAuth) &&
		!slices.Contains(usage, x509.ExtKeyUsageAny) {
		return fmt.Errorf("the certificate in %s is not for TLS servers: get a certificate with the extended key "+
			"usage serverAuth", pair.File)
	}

	for i, der := range pair.Certificate.Certificate {
		if _, err := pemtext.ParseCertificate(der); err != nil {
			return fmt.Errorf("certificate %d in %s: %w", i+1, pair.File, err)
		}
	}
	return nil
}

// checkValidity refuses a certificate that has expired, is not valid yet, or has a damaged or wrong chain.
func checkValidity(pair *keypair.Pair, now time.Time) error {
	if why := pair.Problem(now); why != "" {
		return fmt.Errorf("browsers would refuse the certificate in %s: %s", pair.File, why)
	}
	return nil
}

// checkConsole refuses a certificate with which a proxy could impersonate the console.
func checkConsole(pair *keypair.Pair, consoleHosts []string) error {
	for _, host := range consoleHosts {
		if hostpattern.Covers(pair.Names(), host) {
			return fmt.Errorf("the certificate in %s covers %s in console.hosts, so a compromised proxy could "+
				"impersonate the console: use a certificate that does not cover this host, or move the console to "+
				"a host that the certificate does not cover", pair.File, host)
		}
	}
	return nil
}
