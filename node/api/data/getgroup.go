package data

import (
	"cmp"
	"context"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/node/api/httpd"
)

// GroupReader serves reads that have arrived together. The coordinator implements it.
type GroupReader interface {
	GetAll(ctx context.Context, gets []*coordinator.SharedGet, report func(ended []*coordinator.SharedGet))
}

// groupedRead is one request of a group.
type groupedRead struct {
	call call
	get  coordinator.SharedGet
}

var groupedReads = sync.Pool{New: func() any { return new(groupedRead) }}

// getKeys is getKey for the requests that have arrived together on a shared connection.
func (s *Service) getKeys(g *httpd.Group) {
	reads, gets := make([]*groupedRead, g.Len()), make([]*coordinator.SharedGet, 0, g.Len())
	for i := range reads {
		x := g.Exchange(i)
		c, err := s.newCall(x, readParams)
		switch {
		case err != nil:
			g.End(i, func(*httpd.Exchange) error { return err })
		case s.Groups == nil || isStrict(x):
			s.readAlone(g, i, c)
		default:
			r, _ := groupedReads.Get().(*groupedRead)
			r.call, r.get = c, coordinator.SharedGet{Get: c.newGet(), Recorder: g.Recorder(i), Index: i}
			r.get.NoValues = x.IsHead()
			reads[i], gets = r, append(gets, &r.get)
		}
	}
	if len(gets) == 0 {
		return
	}
	g.Flush()
	s.Groups.GetAll(s.Server.BaseContext(), gets, func(ended []*coordinator.SharedGet) {
		for _, get := range ended {
			if c := &reads[get.Index].call; get.Done {
				g.End(get.Index, func(x *httpd.Exchange) error { return s.respondResult(x, c, get.Result) })
			} else {
				c.params.Hedge = get.Hedge
				s.readAlone(g, get.Index, *c)
			}
		}
		g.Flush()
	})
	for _, r := range reads {
		if r != nil {
			*r = groupedRead{}
			groupedReads.Put(r)
		}
	}
}

// readAlone serves a read outside its group. The time that it has spent in the group counts toward its timeout.
func (s *Service) readAlone(g *httpd.Group, i int, c call) {
	g.ServeAlone(i, func(x *httpd.Exchange) error {
		if timeout := cmp.Or(c.params.Timeout, s.Timeout); timeout <= coordinator.MaxTimeout {
			c.params.Timeout = max(time.Nanosecond, timeout-time.Since(x.Began))
		}
		return s.serveRead(x, &c)
	})
}
