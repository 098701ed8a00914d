package proxy

// growStack makes the stack of a goroutine as large as a request needs. HTTP/2 has a new goroutine for each
// request. Go would copy its stack several times while it grows, with more and more on it.
//
//go:noinline
func growStack(i int) byte {
	if i >= 0 { // always: the call reserves the whole frame, and returning here avoids zeroing it
		return 0
	}

	var room [12 << 10]byte
	return room[-i%len(room)]
}
