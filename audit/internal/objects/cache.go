package objects

import (
	"container/list"
	"context"
	"io"
	"sync"
)

// cacheBlock is the unit in which objects are fetched and cached. Fetching a block takes barely longer than
// fetching a single byte.
const cacheBlock = 64 << 10

const readAhead = 1 << 20

// Cache is an in-memory LRU cache in front of another Store. It may still serve an object that another client
// has deleted.
type Cache struct {
	Store
	limit int64

	mu     sync.Mutex
	bytes  int64
	blocks map[blockKey]*list.Element
	used   list.List // block values, most recently used first
}

type blockKey struct {
	object Object
	number int64
}

type block struct {
	key  blockKey
	data []byte
}

// cost returns the block's memory use. It includes bookkeeping overhead, so that many tiny objects cannot
// exceed the limit.
func (b block) cost() int64 { return int64(len(b.data)+len(b.key.object.Name)) + 200 }

// NewCache returns a Cache for s that holds at most limit bytes.
func NewCache(s Store, limit int64) *Cache {
	return &Cache{Store: s, limit: limit, blocks: map[blockKey]*list.Element{}}
}

// Open implements Store.
func (c *Cache) Open(ctx context.Context, o Object) (Reader, error) {
	r, err := c.Store.Open(ctx, o)
	if err != nil {
		return nil, err
	}
	return &cached{r, c, o}, nil
}

// Delete implements Store.
func (c *Cache) Delete(ctx context.Context, name string) error {
	err := c.Store.Delete(ctx, name)
	c.mu.Lock()
	defer c.mu.Unlock()
	for key, e := range c.blocks {
		if key.object.Name == name {
			c.remove(e)
		}
	}
	return err
}

// Clear empties the cache.
func (c *Cache) Clear() {
	c.mu.Lock()
	defer c.mu.Unlock()
	clear(c.blocks)
	c.used.Init()
	c.bytes = 0
}

func (c *Cache) get(key blockKey) []byte {
	c.mu.Lock()
	defer c.mu.Unlock()
	e := c.blocks[key]
	if e == nil {
		return nil
	}
	c.used.MoveToFront(e)
	return e.Value.(block).data
}

func (c *Cache) add(b block) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.blocks[b.key] != nil {
		return
	}
	c.blocks[b.key] = c.used.PushFront(b)
	for c.bytes += b.cost(); c.bytes > c.limit; {
		c.remove(c.used.Back())
	}
}

func (c *Cache) remove(e *list.Element) {
	b := c.used.Remove(e).(block)
	delete(c.blocks, b.key)
	c.bytes -= b.cost()
}

type cached struct {
	Reader
	cache  *Cache
	object Object
}

func (r *cached) ReadAt(p []byte, at int64) (int, error) {
	p, end := clip(p, at, r.object.Size)
	for n := 0; n < len(p); {
		next := at + int64(n)
		data := r.cache.get(blockKey{r.object, next / cacheBlock})
		if data == nil {
			first, last := next/cacheBlock, (at+int64(len(p))-1)/cacheBlock
			if r.cache.get(blockKey{r.object, first - 1}) != nil { // sequential access, so read ahead
				last = max(last, first+min(readAhead, r.cache.limit/16)/cacheBlock)
			}
			var err error
			if data, err = r.load(first, last); err != nil {
				return n, err
			}
		}
		n += copy(p[n:], data[next%cacheBlock:])
	}
	return len(p), end
}

// load reads the blocks from first to last in one request.
func (r *cached) load(first, last int64) ([]byte, error) {
	data := make([]byte, min((last+1)*cacheBlock, r.object.Size)-first*cacheBlock)
	if n, err := r.Reader.ReadAt(data, first*cacheBlock); n < len(data) {
		if err == io.EOF { //nolint:errorlint // ReadAt returns it as it is
			err = io.ErrUnexpectedEOF
		}
		return nil, err
	}
	for rest := data; len(rest) > 0; first++ {
		// Copy, because a subslice would keep the whole buffer in memory.
		part := make([]byte, min(len(rest), cacheBlock))
		rest = rest[copy(part, rest):]
		r.cache.add(block{blockKey{r.object, first}, part})
	}
	return data, nil
}
