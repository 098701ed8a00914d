// Command compare fails if the source in the current directory breaks compatibility with a release, or
// exports a new Go name without a listed reason. `make check-release` runs it:
//
//	compare RELEASED APIDIFF
//
// RELEASED is the directory that tools/released.sh prints, and APIDIFF is the apidiff binary. A comparison
// that cannot run is also a failure. The exception is a missing terraform binary, which skips its comparison
// with a message unless CI=true. `buf breaking` checks the wire API, and the e2e tests check Terraform state.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"

	"github.com/iapmesh/iapmesh/internal/release/surface"
)

func main() {
	if len(os.Args) != 3 {
		fmt.Fprintln(os.Stderr, "usage: compare RELEASED APIDIFF")
		os.Exit(2)
	}
	if err := run(context.Background(), os.Args[1], os.Args[2], os.Stdout); err != nil {
		fmt.Fprintln(os.Stderr, "compare:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, releasedDir, apidiff string, out io.Writer) error {
	work, err := os.MkdirTemp("", "iapmesh-compare-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(work)

	cwd, err := os.Getwd()
	if err != nil {
		return err
	}
	for _, path := range []*string{&releasedDir, &apidiff} {
		if *path, err = filepath.Abs(*path); err != nil {
			return err
		}
	}

	released := &tree{dir: filepath.Join(releasedDir, "src"), programs: filepath.Join(releasedDir, "bin"),
		work: filepath.Join(work, "released"), surfaceDir: filepath.Join(cwd, "internal/release/surface")}
	current := &tree{dir: cwd, work: filepath.Join(work, "current"), surfaceDir: released.surfaceDir}
	if err := errors.Join(os.Mkdir(released.work, 0o700), os.Mkdir(current.work, 0o700)); err != nil {
		return err
	}

	both := func(read func(*tree, context.Context) (surface.Surface, error)) func() ([]string, error) {
		return func() ([]string, error) {
			before, err := read(released, ctx)
			if err != nil {
				return nil, fmt.Errorf("the release: %w", err)
			}
			after, err := read(current, ctx)
			if err != nil {
				return nil, err
			}
			return breaks(before, after)
		}
	}

	comparisons := []comparison{
		{"Go packages", func() ([]string, error) { return packageBreaks(ctx, apidiff, released, current) }},
		{"internal Go types that they expose", func() ([]string, error) {
			return exposedBreaks(ctx, released, current)
		}},
		{"commands and flags", both((*tree).commands)},
		{"configuration fields", both((*tree).fields)},
		{"metrics", both((*tree).metrics)},
		{"values of the Helm chart", both((*tree).chart)},
		{"Terraform modules", both((*tree).modules)},
	}
	if _, err := os.Stat(filepath.Join(released.dir, ingressModule)); !errors.Is(err, os.ErrNotExist) {
		comparisons = append(comparisons, comparison{"flags of the Ingress controller", both((*tree).ingressFlags)})
	}
	if _, err := exec.LookPath("terraform"); err == nil || os.Getenv("CI") == "true" {
		comparisons = append(comparisons, comparison{"Terraform provider", both((*tree).provider)})
	} else {
		fmt.Fprintln(out, "Terraform provider: SKIPPED: this machine lacks terraform")
	}
	result := report(out, comparisons)

	unlisted, err := checkNewNames(ctx, released, current)
	if err != nil {
		return errors.Join(result, fmt.Errorf("look for new exported names: %w", err))
	}
	return errors.Join(result, reportNewNames(out, unlisted))
}

// reportNewNames prints the findings of checkNewNames, and fails if there are any.
func reportNewNames(out io.Writer, findings []string) error {
	if len(findings) == 0 {
		fmt.Fprintln(out, "new exported names: all have a reason")
		return nil
	}

	fmt.Fprintln(out, "new exported names: NOT AS LISTED")
	for _, line := range findings {
		fmt.Fprintln(out, "  "+line)
	}
	return errors.New("each new exported name needs a line \"NAME REASON\" in " + newNamesFile +
		`: see "New exported names" in CONTRIBUTING.md`)
}

// comparison checks one part of the public interface for breaking changes.
type comparison struct {
	name   string
	breaks func() ([]string, error)
}

// breaks calls surface.Breaks. It returns an error if the released surface is empty, because the comparison
// would always pass.
func breaks(released, current surface.Surface) ([]string, error) {
	if len(released.Offers) == 0 {
		return nil, errors.New("found nothing in the release")
	}
	return surface.Breaks(released, current), nil
}

// report runs all comparisons and prints their results. It continues after a failure.
func report(out io.Writer, comparisons []comparison) error {
	var result error
	for _, c := range comparisons {
		found, err := c.breaks()
		switch {
		case err != nil:
			fmt.Fprintf(out, "%s: NOT COMPARED: %v\n", c.name, err)
		case len(found) > 0:
			fmt.Fprintf(out, "%s: INCOMPATIBLE\n", c.name)
			for _, line := range found {
				fmt.Fprintln(out, "  "+line)
			}
		default:
			fmt.Fprintf(out, "%s: compatible\n", c.name)
			continue
		}
		result = errors.New(`not compatible with the newest release: see "Compatibility" in CONTRIBUTING.md`)
	}
	return result
}
