package resp

import (
	"cmp"
	"errors"
	"fmt"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// This file says which databases have keys with homes.

// noHomesError is the error for what needs homes where there are none.
func (c *call) noHomesError(what string) error {
	return Errorf("%s keys with homes: an admin gives them to this database, for good, by starling bucket set %s --home",
		what, c.client.bucket)
}

// Homeless returns the databases that are there and whose keys have no homes, each with what
// speaks against homes; empty: nothing does.
func (s Settings) Homeless(t bucket.Table) map[string]string {
	all := make(map[string]string)
	for _, name := range s.allBuckets(t) {
		if e, known := t.Get(name); known && !e.Deleted && !e.Homed {
			all[name] = s.obstacleToHomes(name, e.Properties)
		}
	}
	return all
}

func (s Settings) obstacleToHomes(name string, p bucket.Properties) string {
	if s.N != 0 && s.N != s.defaults.N && p.N == 0 {
		return fmt.Sprintf("redis-n=%d is not known to other ports: starling bucket set %s --n %d first", s.N, name, s.N)
	}
	if p.W == "" {
		p.W = cmp.Or(s.W, s.defaults.W).String()
	}
	err := s.defaults.CheckHome(p)
	if e, ok := errors.AsType[*kv.Error](err); ok {
		return e.Message
	}
	return ""
}

// writeQuorumWithHomes is the count of the port's writes in a bucket with homes: a quorum if the settings ask
// for less.
func (s Settings) writeQuorumWithHomes(e *bucket.Entry) coordinator.Count {
	if s.W != (coordinator.Count{}) && s.defaults.CheckHome(bucket.Properties{N: e.N, W: s.W.String()}) != nil {
		return coordinator.Quorum
	}
	return s.W
}
