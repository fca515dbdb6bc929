package link

import (
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/kv"
)

const (
	maxStagedBytes  = 256 << 20
	maxStagedValues = 4096
	stagingTime     = 5 * time.Minute
)

// stagedValues keeps values in memory until their record arrives. Concurrent writes in several clusters can give a key more
// siblings than fit into one request.
type stagedValues struct {
	mu     sync.Mutex
	values []stagedValue
}

type stagedValue struct {
	Value

	added time.Time
}

func (s *stagedValues) addValue(v Value) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.values = slices.DeleteFunc(s.values, func(o stagedValue) bool { return o.Dot == v.Dot && o.Key == v.Key })
	size := len(v.Data)
	for i := range s.values {
		size += len(s.values[i].Data)
	}
	if size > maxStagedBytes || len(s.values) >= maxStagedValues {
		return errors.New("too many large siblings are in transit: merge the siblings of this key")
	}
	v.Data = slices.Clone(v.Data) // the rest of the request must not stay in memory
	s.values = append(s.values, stagedValue{v, time.Now()})
	return nil
}

func (s *stagedValues) findValue(key kv.Key, v kv.Version) ([]byte, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for i := range s.values {
		if o := &s.values[i]; o.Dot == v.Dot && o.Key == key && matchesSibling(o.Data, &v.Value) {
			return o.Data, nil
		}
	}
	return nil, errors.New("the value has not arrived")
}

// dropKey drops the values of a key, and all that have waited too long.
func (s *stagedValues) dropKey(key kv.Key) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.values = slices.DeleteFunc(s.values, func(o stagedValue) bool { // on a slow line, a sibling of the same size may be on its way
		return o.Key == key || time.Since(o.added) > stagingTime+findTransferTime(len(o.Data), slowBytesPerSecond)
	})
}
