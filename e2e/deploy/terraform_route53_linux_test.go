package deploy_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/must"
)

// loggingAWSCLI is a fake AWS CLI that logs each call on one line. Its options are documented at
// https://docs.aws.amazon.com/cli/latest/reference/route53/change-resource-record-sets.html.
const loggingAWSCLI = `#!/bin/sh
[ "$AWS_DEFAULT_REGION" = eu-west-1 ] || exit
echo $* >>"$CALLS"
[ "$2" = wait ] || echo /change/C1
[ "$4" != ZFAILS ]
`

func TestRoute53ScriptWritesACMEChallengeRecords(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	must.Do(t, os.WriteFile(filepath.Join(dir, "aws"), []byte(loggingAWSCLI), 0o700))

	change := func(zone, action, name string) string {
		return "route53 change-resource-record-sets --hosted-zone-id " + zone + " --query ChangeInfo.Id " +
			`--output text --change-batch {"Changes": [{"Action": "` + action + `", "ResourceRecordSet": ` +
			`{"Name": "_acme-challenge.` + name + `", "Type": "TXT", "TTL": 10, "MultiValueAnswer": true, ` +
			`"SetIdentifier": "-v_1", "ResourceRecords": [{"Value": "\"-v_1\""}]}}]}` + "\n"
	}
	const wait = "route53 wait resource-record-sets-changed --id /change/C1\n"

	for _, tc := range []struct {
		action, host, calls string
		fails               bool
	}{
		{"present", "example.com", change("Z1", "UPSERT", "example.com") + wait, false},
		{"present", "a.lab.example.com", change("Z2", "UPSERT", "a.lab.example.com") + wait, false},
		{"cleanup", "a.example.com", change("Z1", "DELETE", "a.example.com"), false},
		{"present", "example.org", change("ZFAILS", "UPSERT", "example.org"), true},
		{"present", "otherexample.com", "", true},
	} {
		calls := filepath.Join(dir, tc.host)
		must.Do(t, os.WriteFile(calls, nil, 0o600))

		cmd := exec.CommandContext(t.Context(), "bash", "../deploy/terraform/modules/aws/route53.sh", "eu-west-1",
			"lab.example.com=Z2", "example.com=Z1", "example.org=ZFAILS", tc.action, "_acme-challenge."+tc.host, "-v_1")
		cmd.Env = []string{"PATH=" + dir + ":/usr/bin:/bin", "CALLS=" + calls}
		out, err := cmd.CombinedOutput()

		if got := string(must.Get(os.ReadFile(calls))); got != tc.calls || (err != nil) != tc.fails {
			t.Errorf("route53.sh %s %s: got error %v (output %q) and AWS calls:\n%s\nwant failure = %v and calls:\n%s",
				tc.action, tc.host, err, strings.TrimSpace(string(out)), got, tc.fails, tc.calls)
		}
	}
}
