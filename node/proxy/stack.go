package proxy

// growStack grows the goroutine's stack to the size that a request needs, in one step. HTTP/2 starts a new
// goroutine for each request, and the runtime would otherwise copy its increasingly full stack several times.
//
//go:noinline
func growStack(i int) byte {
	if i >= 0 { // always true; the call reserves the whole frame, and returning here avoids zeroing it
		return 0
	}

	var room [12 << 10]byte
	return room[-i%len(room)]
}
