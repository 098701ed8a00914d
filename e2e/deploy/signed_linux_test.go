package deploy_test

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// publisher is a maintainer who follows "Publishing" in docs/contributing/releasing.md.
type publisher struct {
	t    *testing.T
	home string // the directory that contains signing-key.asc and passphrase
}

// signedRelease is a copy of a release, plus the files that signing adds.
type signedRelease struct {
	dir string
	// The release's version in two spellings: semantic for Helm and Terraform, and packaged for apt and dnf.
	semantic, packaged string
}

// TestReleaseIsSigned generates a signing key, signs the previous release and then the current one, and
// installs both as the docs describe. Each client runs on a machine without Internet access.
func TestReleaseIsSigned(t *testing.T) {
	harness.NeedsReleaseTools(t, "gpg", "gpgv", "apt-ftparchive", "rpmsign", "createrepo_c", "jq", "zip", "terraform")
	p := newPublisher(t, pageExample(t, "docs/contributing/releasing.md", "## Publishing", "sh"))
	previous := p.signRelease(os.Getenv("IAPMESH_PREVIOUS"), "")
	next := p.signRelease(os.Getenv("IAPMESH_RELEASE"), previous.dir+"/repository")

	t.Run("the key only adds files", func(t *testing.T) {
		got, _ := exec.Command("diff", "-rq", os.Getenv("IAPMESH_RELEASE"), next.dir).CombinedOutput()
		want := "SHA256SUMS.sig\niapmesh.asc\nregistry\nrepository"
		added := strings.Fields(strings.ReplaceAll(string(got), "Only in "+next.dir+": ", ""))
		if slices.Sort(added); strings.Join(added, "\n") != want {
			t.Errorf("differences between the unsigned and the signed release:\n%s\nwant only these added files:\n%s",
				got, want)
		}
	})
	t.Run("make signs only with a key", makeSignsOnlyWithAKey)
	t.Run("refusals", func(t *testing.T) { (&publisher{t, p.home}).checkSigningRefusals(previous) })
	t.Run("helm", func(t *testing.T) { helmInstallsSigned(t, previous, next) })

	for name, test := range map[string]func(*customer){
		"checksums": (*customer).verifiesChecksums,
		"apt":       (*customer).installsWithApt,
		"dnf":       (*customer).installsWithDNF,
		"terraform": func(c *customer) { c.installsProvider(terraformClient(c.t)) },
		"tofu":      func(c *customer) { c.installsProvider(tofuClient()) },
	} {
		t.Run(name, func(t *testing.T) { test(newCustomer(t, previous, next)) })
	}
}

// newPublisher runs commands that generate a GPG signing key. The key is protected by a passphrase.
func newPublisher(t *testing.T, commands string) *publisher {
	t.Helper()
	p := &publisher{t: t, home: t.TempDir()}
	script := `mkdir -m 700 .gnupg; echo 'two words' >passphrase; trap 'gpgconf --kill all' EXIT
		printf '%s\n' batch 'pinentry-mode loopback' "passphrase-file $HOME/passphrase" >.gnupg/gpg.conf
		` + commands

	cmd := exec.Command("bash", "-ec", script)
	cmd.Dir, cmd.Env = p.home, []string{"HOME=" + p.home, "PATH=" + os.Getenv("PATH")}
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("generate a signing key: %v: %s", err, out)
	}
	return p
}

// try signs a copy of a release, and returns the copy's directory and the output of sign.sh.
func (p *publisher) try(release string, variables ...string) (dir, printed string, err error) {
	p.t.Helper()
	dir = copyOf(p.t, release)
	cmd := exec.Command("../deploy/package/sign.sh", dir)
	cmd.Env = append([]string{
		"HOME=" + p.t.TempDir(), "PATH=" + os.Getenv("PATH") + ":" + os.Getenv("IAPMESH_KUBERNETES") + "/bin",
		"SIGNING_KEY=" + p.home + "/signing-key.asc", "SIGNING_PASSPHRASE_FILE=" + p.home + "/passphrase",
	}, variables...)
	out, err := cmd.CombinedOutput()
	return dir, string(out), err
}

func (p *publisher) signRelease(release, published string) signedRelease {
	p.t.Helper()
	dir, printed, err := p.try(release, "PUBLISHED="+published)
	if err != nil {
		p.t.Fatalf("sign %s: %v: %s", release, err, printed)
	}

	out, err := exec.Command(dir+"/iapmesh-linux-amd64", "version").Output()
	version := regexp.MustCompile(`^iapmesh v(\S+)`).FindStringSubmatch(string(out))
	debs, _ := filepath.Glob(dir + "/*_amd64.deb")
	if err != nil || version == nil || len(debs) != 1 {
		p.t.Fatalf("signed release: version output %q, .deb packages %q, error %v; want a version and exactly one package",
			out, debs, err)
	}
	return signedRelease{dir: dir, semantic: strings.ReplaceAll(version[1], "+", "-"),
		packaged: strings.Split(filepath.Base(debs[0]), "_")[1]}
}

func (p *publisher) checkSigningRefusals(previous signedRelease) {
	const export = " sign never; gpg --export-secret-keys >signing-key.asc"
	curve := newPublisher(p.t, "gpg --quick-generate-key curve ed25519"+export)
	other := newPublisher(p.t, "gpg --quick-generate-key other rsa2048"+export)
	published := previous.dir + "/repository"
	changed, extended := copyOf(p.t, published), copyOf(p.t, published)
	damage(p.t, changed+"/apt/pool/*.deb")

	for why, variables := range map[string][]string{
		"must name a file":         {"SIGNING_KEY=" + p.home + "/missing"},
		"has no OpenPGP key":       {"SIGNING_KEY=" + p.home + "/passphrase"},
		"exactly one secret key":   {"SIGNING_KEY=" + published + "/iapmesh.asc"},
		"of type RSA":              {"SIGNING_KEY=" + curve.home + "/signing-key.asc"},
		"the key cannot sign":      {"SIGNING_PASSPHRASE_FILE="},
		"that this key has signed": {"SIGNING_KEY=" + other.home + "/signing-key.asc", "PUBLISHED=" + published},
		"is not a repository":      {"PUBLISHED=" + p.t.TempDir()},
		"has changed since":        {"PUBLISHED=" + changed},
		"already has version":      {"PUBLISHED=" + published},
	} {
		dir, printed, err := p.try(os.Getenv("IAPMESH_PREVIOUS"), variables...)
		if err == nil || !strings.Contains(printed, why) {
			p.t.Errorf("sign.sh with %s: got error %v and output %q, want a failure that contains %q",
				variables, err, printed, why)
		}
		if err := harness.Exec("diff", "-rq", os.Getenv("IAPMESH_PREVIOUS"), dir); err != nil {
			p.t.Errorf("the release directory changed although signing failed: %v", err)
		}
	}

	const added = "/apt/pool/added_1_amd64.deb"
	harness.WriteFile(p.t, extended+added, "nobody has signed this")
	next := p.signRelease(os.Getenv("IAPMESH_RELEASE"), extended)
	if _, err := os.Stat(next.dir + "/repository" + added); err == nil {
		p.t.Error("a foreign file that was added to the published repository is in the newly signed repository, want it left out")
	}
}

func makeSignsOnlyWithAKey(t *testing.T) {
	for _, c := range []struct {
		variable       string
		signs, refuses bool
	}{
		{variable: "SIGNING_KEY="},
		{variable: "SIGNING_KEY=/key.asc", signs: true},
		{variable: "PUBLISHED=dist/repository", refuses: true},
		{variable: "SIGNING_KEY=dist/key.asc", refuses: true},
	} {
		cmd := exec.Command("make", "-C", "..", "--dry-run", "release", c.variable)
		cmd.Env = []string{"PATH=" + os.Getenv("PATH")}
		out, err := cmd.CombinedOutput()
		if (err != nil) != c.refuses || bytes.Contains(out, []byte("deletes dist/")) != c.refuses ||
			bytes.Contains(out, []byte("sign.sh dist")) != c.signs {
			t.Errorf("make release does not sign or refuse as case %+v expects: error %v, output: %s", c, err, out)
		}
	}
}

// TestReleaseTagsResolveForGoAndTerraform creates the release tags in a clone. Go must then resolve a
// release, and so must the source address in each Terraform module's README.
func TestReleaseTagsResolveForGoAndTerraform(t *testing.T) {
	harness.NeedsReleaseTools(t, "terraform")
	source, err := filepath.Abs("..")
	if err != nil {
		t.Fatal(err)
	}

	home := t.TempDir()
	try := func(script string) (string, error) {
		cmd := exec.Command("unshare", "--net", "bash", "-eo", "pipefail", "-c", script, source)
		cmd.Dir = home
		cmd.Env = []string{"HOME=" + home, "PATH=" + os.Getenv("PATH"), "CHECKPOINT_DISABLE=1",
			"GOPRIVATE=github.com/iapmesh", "GOFLAGS=-modcacherw", "GOTOOLCHAIN=local"}
		out, err := cmd.CombinedOutput()
		return strings.TrimSpace(string(out)), err
	}

	expectOutput := func(script, want string) {
		t.Helper()
		if got, err := try(script); err != nil || got != want {
			t.Fatalf("script %q: got error %v and output:\n%s\nwant success and output:\n%s", script, err, got, want)
		}
	}

	expectOutput(`git config --global user.name maintainer; git config --global user.email maintainer@example.com
		git config --global safe.directory '*'; git config --global advice.detachedHead false
		git config --global url."file://$HOME/iapmesh".insteadOf https://github.com/iapmesh/iapmesh
		git clone -q --no-tags "$0" iapmesh; ln -s iapmesh iapmesh.git; cd iapmesh
		echo "9.0.1 $(git rev-parse HEAD)" >>RELEASES
		make -s tags >/dev/null; make -s tags; git rev-parse 'v0.3.0^{commit}'`,
		"b32096188b48b48ff0153d622da5814e56bd7b49")
	expectOutput("go list -m github.com/iapmesh/iapmesh@v0.3", "github.com/iapmesh/iapmesh v0.3.0")

	readmes, _ := filepath.Glob("../deploy/terraform/modules/*/README.md")
	if len(readmes) == 0 {
		t.Error("found no README in deploy/terraform/modules, want one for each module")
	}
	for _, readme := range readmes {
		module := filepath.Base(filepath.Dir(readme))
		page, err := os.ReadFile(readme)
		address := "github.com/iapmesh/iapmesh//deploy/terraform/modules/" + module + "?ref="
		if err != nil || !bytes.Contains(page, []byte(address+"v1.2.3")) {
			t.Errorf("%s does not contain the module's source address %sv1.2.3 (read error: %v)", readme, address, err)
		}
		expectOutput(`mkdir `+module+`; cd `+module+`; echo 'module "m" { source = "`+address+`v9.0.1" }' >main.tf
			terraform get >/dev/null; git -C .terraform/modules/m describe`, "v9.0.1")
	}

	out, err := try("cd iapmesh; git tag --force v0.3.0 HEAD; make -s tags")
	if err == nil || !strings.Contains(out, "but RELEASES says b3209618") {
		t.Errorf("make tags with v0.3.0 at the wrong commit: got error %v and output %q, want a failure that names the commit in RELEASES",
			err, out)
	}
}

func TestReleaseWorkflowsPassActionlint(t *testing.T) {
	harness.NeedsReleaseTools(t)
	workflows, err := filepath.Glob("../.github/workflows/*.yml")
	if err != nil || len(workflows) == 0 {
		t.Fatalf("GitHub workflows = %q (error: %v), want at least one", workflows, err)
	}

	if err := harness.Exec(os.Getenv("IAPMESH_CLIENTS")+"/bin/actionlint", workflows...); err != nil {
		t.Errorf("actionlint rejects the workflows: %v", err)
	}
}

// copyOf copies a directory, using hard links where possible. Callers must replace files in the copy
// instead of writing to them, which would also change the original.
func copyOf(t *testing.T, dir string) string {
	t.Helper()
	to := t.TempDir()
	if err := harness.Exec("sh", "-c", `cp -al "$0/." "$1" || cp -a "$0/." "$1"`, dir, to); err != nil {
		t.Fatal(err)
	}
	return to
}

// damage replaces each file that matches pattern with a copy in which one bit is flipped.
func damage(t *testing.T, pattern string) {
	t.Helper()
	names, err := filepath.Glob(pattern)
	if err != nil || len(names) == 0 {
		t.Fatalf("no file matches %s: %v", pattern, err)
	}

	for _, name := range names {
		data, err := os.ReadFile(name)
		if err == nil {
			data[len(data)/2] ^= 1
			err = os.Remove(name)
		}
		if err != nil {
			t.Fatal(err)
		}
		harness.WriteFile(t, name, string(data))
	}
}
