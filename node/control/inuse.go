package control

import (
	"errors"
	"slices"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource"
)

// maxListedReferrers is the number of resources that the error for a resource in use lists by name.
const maxListedReferrers = 10

// explainInUse rewrites the error from compiling a change that deletes resources. The compiler reports every
// reference to a deleted resource as "there is no …", although the resource still exists. explainInUse
// replaces those problems with one for each resource that is in use, and keeps all other problems.
//
// The kind stays Invalid, which released Terraform providers expect for a resource in use.
func explainInUse(compileErr error, deleted []resource.Ref, remaining []resource.Document) error {
	problemsOf := map[string][]error{} // by missing object
	for _, problem := range fault.List(compileErr) {
		object := diag.MissingIn(problem)
		problemsOf[object] = append(problemsOf[object], problem)
	}

	var errs []error
	explained := map[string]bool{}
	for _, ref := range deleted {
		object := objectOf(ref)
		if err := inUseError(ref, problemsOf[object], remaining); err != nil {
			errs, explained[object] = append(errs, err), true
		}
	}
	if len(errs) == 0 {
		return compileErr
	}

	others := slices.DeleteFunc(fault.List(compileErr), func(problem error) bool {
		return explained[diag.MissingIn(problem)]
	})
	return fault.Wrap(fault.Invalid, errors.Join(append(errs, others...)...))
}

// inUseError lists the resources that the problems are about. It returns nil if there are none.
func inUseError(deleted resource.Ref, problems []error, remaining []resource.Document) error {
	if len(problems) == 0 {
		return nil
	}

	objects, affected := fault.InfoOf(errors.Join(problems...)).Objects, map[string]bool{}
	for _, object := range objects {
		affected[object] = true
	}

	var referrers []string
	for _, d := range remaining {
		if affected[objectOf(d.Ref())] {
			referrers = append(referrers, d.Ref().String())
		}
	}
	if len(referrers) == 0 {
		return nil
	}

	return fault.About(fault.New(fault.Invalid, "%s is still used by %s: remove the references first, "+
		"or in the same change", deleted, phrase.Some(referrers, maxListedReferrers)), objects...)
}

func objectOf(ref resource.Ref) string { return diag.Resource(ref.Kind).Ref(ref.Name) }
