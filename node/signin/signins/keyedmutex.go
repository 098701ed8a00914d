package signins

import "sync"

// keyedMutex is a separate lock for each key. The zero value is ready to use.
type keyedMutex struct {
	held sync.Map // maps each locked key to a channel that is closed on unlock
}

func (m *keyedMutex) lock(key string) (unlock func()) {
	released := make(chan struct{})
	for {
		holder, taken := m.held.LoadOrStore(key, released)
		if !taken {
			return func() {
				m.held.Delete(key)
				close(released)
			}
		}
		<-holder.(chan struct{}) // the map holds only these channels
	}
}
