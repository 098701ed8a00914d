// Package startupgc postpones the first garbage collection until the heap reaches 16 MiB, so that short
// commands finish without one. Initializing our dependencies alone nearly fills Go's default of 4 MiB. After
// the first collection, the default applies again. If GOGC is set, the package does nothing.
//
// Importing the package is what activates it, because the first collection would start before main. It must
// import only the standard library, so that Go initializes it early.
package startupgc

import (
	"os"
	"runtime"
	"runtime/debug"
	"sync"
)

// startupGOGC is the GOGC value during startup. GOGC also scales the minimum heap size, which is 4 MiB at
// 100.
const startupGOGC = 400

var restore = postpone() // read-only

// End restores the default GOGC immediately. Call it before changing GOGC, or the first collection would undo
// the change.
func End() { restore() }

func postpone() (end func()) {
	if os.Getenv("GOGC") != "" {
		return func() {}
	}

	previous := debug.SetGCPercent(startupGOGC)
	end = sync.OnceFunc(func() { debug.SetGCPercent(previous) })

	// The first collection frees this object and runs the cleanup. A tiny object could share its allocation
	// with live objects and never be freed.
	runtime.AddCleanup(new([64]byte), func(f func()) { f() }, end)
	return end
}
