// Package keytable keeps a value for each key that is in use, such as a lock or a semaphore. A key's entry
// exists only while the key has users, so the size of a table follows the number of requests in progress,
// and not the number of keys.
package keytable

import "sync"

// Table holds one reference-counted [Entry] for each key that is in use. [Table.Join] adds a reference,
// called a user, and the entry is deleted when its last user leaves. The zero value is empty, and safe for
// concurrent use.
type Table[K comparable, V any] struct {
	mu      sync.Mutex
	entries map[K]*Entry[V]
}

// Entry holds the value that the users of a key share. The table does not synchronize access to the value.
type Entry[V any] struct {
	Value V
	users int // guarded by Table.mu
}

// Join adds a user to a key and returns the key's entry, or nil if the key already has limit users. limit
// must be positive. For the first user, Join calls create for the value, with the table locked.
func (t *Table[K, V]) Join(key K, limit int, create func() V) *Entry[V] {
	t.mu.Lock()
	defer t.mu.Unlock()
	e := t.entries[key]
	if e == nil {
		if t.entries == nil {
			t.entries = make(map[K]*Entry[V])
		}
		e = &Entry[V]{Value: create()}
		t.entries[key] = e
	}
	if e.users >= limit {
		return nil
	}
	e.users++
	return e
}

// Leave removes a user from a key, whose entry e came from [Table.Join]. It reports whether that was the last
// user. If so, the entry has left the table, and only the caller still has its value.
func (t *Table[K, V]) Leave(key K, e *Entry[V]) (last bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if e.users--; e.users == 0 {
		delete(t.entries, key)
	}
	return e.users == 0
}

// Len returns the number of keys that are currently in use.
func (t *Table[K, V]) Len() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.entries)
}
