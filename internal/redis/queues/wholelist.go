package queues

import (
	"github.com/starling-kv/starling/internal/chunklist"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/kv"
)

// elementOverhead is the approximate memory that a command needs for each element of a whole list, apart from its bytes.
const elementOverhead = 64

// ReadList returns all elements of a list.
func ReadList(c *command.Call, key kv.Key) ([][]byte, error) {
	return ReadListRange(c, key, func(length int) (first, end int) { return 0, length })
}

// ReadListRange returns the elements [first:end] of a list. The function findBounds computes them from the list's length.
func ReadListRange(c *command.Call, key kv.Key, findBounds func(length int) (first, end int)) ([][]byte, error) {
	l, err := openChunkList(c, key, kv.ItemList)
	if err != nil {
		return nil, err
	}
	first, end := findBounds(l.Len())
	if err := c.Reserve(elementOverhead * (end - first)); err != nil {
		return nil, err
	}
	return l.Range(first, end)
}

// ReplaceWithList deletes a key, and then stores the elements under it, if there are any.
func ReplaceWithList(c *command.Call, key kv.Key, elements [][]byte) error {
	if _, err := c.DeleteKey(key); err != nil || len(elements) == 0 {
		return err
	}
	l, err := openChunkList(c, key, kv.ItemList)
	if err != nil {
		return err
	}
	if err := l.Push(chunklist.Back, elements...); err != nil {
		return err
	}
	return l.saveChunks()
}
