package main

import (
	"os"
	"testing"
)

func TestLibrariesLogOnlyIfTerraformShowsProviderLogs(t *testing.T) {
	for name, tc := range map[string]struct{ log, providerLog, want string }{
		"no log":                    {"", "", "off"},
		"TF_LOG is off":             {"OFF", "", "off"},
		"TF_LOG_PROVIDER is off":    {"trace", "off", "off"},
		"TF_LOG":                    {"trace", "", "debug"},
		"TF_LOG_PROVIDER":           {"", "trace", "debug"},
		"TF_LOG_PROVIDER overrides": {"off", "trace", "debug"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Setenv("TF_LOG", tc.log)
			t.Setenv("TF_LOG_PROVIDER", tc.providerLog)
			levels := []string{"TF_LOG_SDK", "TF_LOG_SDK_PROTO", "TF_LOG_SDK_FRAMEWORK"}
			for _, variable := range levels {
				t.Setenv(variable, "debug")
			}

			if err := silenceUnreadLogs(); err != nil {
				t.Fatal(err)
			}

			for _, variable := range levels {
				if got := os.Getenv(variable); got != tc.want {
					t.Errorf("%s = %q, want %q", variable, got, tc.want)
				}
			}
		})
	}
}
