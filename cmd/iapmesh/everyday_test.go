package main

import (
	"testing"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestCommonConfigAndUserCommandsPassCLIScripts(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	runUserScripts(t, nodetest.Start(t, "eu-west"), "everyday")
}

func TestBlockedDeviceIsListedUntilUnblocked(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	line := newCommandLine(t, nodetest.StartWithDevices(t, "eu-west"))
	addLaptops(line)

	line.expectOutput(0, "blocked device", "", "revoke", "device", "laptops/C02XK1", "--block")
	line.expectOutput(0, "laptops/c02xk1  blocked", "", "get", "device/laptops/C02XK1")
	line.expectOutput(1, "no block found", "", "unblock", "user", "laptops/c02xk1")

	line.expectOutput(0, "device laptops/c02xk1", "", "unblock", "devices", "laptops/C02XK1")
	line.expectOutput(0, `"devices": []`, "", "get", "devices", "-o", "json")
}
