package cluster

import (
	"context"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// datedNetwork reaches members whose clocks have the given offsets, by URL.
type datedNetwork struct {
	Network

	offsets map[string]time.Duration
}

func (n datedNetwork) FetchDate(_ context.Context, target string) (time.Time, error) {
	time.Sleep(time.Millisecond)
	return time.Now().Add(n.offsets[strings.TrimSuffix(target, "/cluster")]).Truncate(time.Second), nil
}

func TestBackupIsDatedByCluster(t *testing.T) {
	const s = time.Second
	for name, c := range map[string]struct {
		nodes       []time.Duration
		local, want time.Duration
	}{
		"correct clocks":           {nodes: []time.Duration{0, 0, 0}},
		"fast tool":                {nodes: []time.Duration{0, 0, 0}, local: 120 * s},
		"slow tool":                {nodes: []time.Duration{0}, local: -24 * time.Hour},
		"nodes differ":             {nodes: []time.Duration{60 * s, -60 * s, 7300 * time.Millisecond}, want: 7300 * time.Millisecond},
		"two nodes differ":         {nodes: []time.Duration{20 * s, -20 * s}, local: 10 * s, want: -20 * s},
		"only a wrong node is up":  {nodes: []time.Duration{time.Hour}},
		"a wrong node is one of 2": {nodes: []time.Duration{-time.Hour, 0}, local: 120 * s},
	} {
		synctest.Test(t, func(t *testing.T) {
			network := datedNetwork{offsets: make(map[string]time.Duration)}
			members := make([]Member, 0, len(c.nodes))
			for i, offset := range c.nodes {
				o := Member{Name: strconv.Itoa(i), URL: strconv.Itoa(i)}
				if offset.Abs() > kv.MaxAhead {
					o.Self.ClockOffset = offset.Seconds()
				}
				members, network.offsets[o.URL] = append(members, o), offset
			}
			client := newClient(&router{network: network})
			client.setCluster(schema.Cluster{Layout: new(schema.Layout)}, members)
			o := client.NewCreateOptions(t.Context(), time.Now().Add(c.local), "")
			if got := time.Until(o.Time); (got-c.want).Abs() > clockPrecision || !o.Now().Equal(o.Time) {
				t.Errorf("%s: the backup's clock is %v ahead, want %v", name, got, c.want)
			}
		})
	}
}
