package translate

import (
	"fmt"
	"strconv"
	"strings"
)

const nginxPrefix = "nginx.ingress.kubernetes.io/"

// checkNginxAnnotation rejects an ingress-nginx annotation unless it is known that ignoring it removes no
// restriction. The allowlist is deliberately short. Errors omit the value, which may contain a credential.
func checkNginxAnnotation(key, value string) error {
	switch strings.TrimPrefix(key, nginxPrefix) {
	case "ssl-redirect", "force-ssl-redirect": // proxies serve applications only over HTTPS
		if _, err := strconv.ParseBool(value); err == nil {
			return nil
		}
		return fmt.Errorf("the annotation %s must be true or false", key)

	case "proxy-buffering", "proxy-request-buffering":
		if value == "on" || value == "off" {
			return nil
		}
		return fmt.Errorf("the annotation %s must be on or off", key)

	case "proxy-connect-timeout", "proxy-read-timeout", "proxy-send-timeout":
		if _, err := strconv.ParseUint(value, 10, 32); err == nil {
			return nil
		}
		return fmt.Errorf("the annotation %s must be a number of seconds", key)

	case "proxy-body-size":
		if value == "0" {
			return nil
		}
		return fmt.Errorf(`the annotation %s sets a size limit that the proxies do not enforce: remove it, `+
			`or set it to "0"`, key)

	case "backend-protocol":
		if strings.EqualFold(value, "HTTP") {
			return nil
		}
		return fmt.Errorf("the annotation %s is supported only with the value HTTP: remove it, and set "+
			"appProtocol to https or h2c on the Service's port", key)
	}

	return fmt.Errorf("the annotation %s is not supported, and might be meant to restrict access: remove it, "+
		"and use %s", key, routeAnnotation)
}
