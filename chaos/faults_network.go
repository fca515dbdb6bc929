package chaos

import (
	"context"
	"slices"
	"time"

	"github.com/starling-kv/starling/chaos/rig"
	"github.com/starling-kv/starling/chaos/schedule"
	"github.com/starling-kv/starling/internal/deadline"
)

const (
	flapEvery   = 700 * time.Millisecond // no multiple of a node's timers
	linkDelay   = 50 * time.Millisecond
	noiseShare  = 0.01
	brokenShare = 0.001 // each corrupt packet ends a TLS connection
)

// partition cuts links between nodes. Clients still reach every node.
func (t *trial) partition(ctx context.Context, in injection) (effect, error) {
	members, links := in.members, in.Links(len(in.members))
	if len(in.mix) == 1 {
		if err := t.noteOwners(ctx, in.episode); err != nil {
			return effect{}, err
		}
	}
	in.links = &links
	in.notef("%v %s %v", namesOf(members, links.Minority), arrow(links), namesOf(members, links.Majority))
	memberAt := make(map[int]int)
	for i, h := range members {
		memberAt[h.place] = i
	}
	blocked := func(from, to int) bool {
		a, sends := memberAt[from]
		b, receives := memberAt[to]
		return sends && receives && links.Blocked(a, b)
	}
	network := t.stage.network
	network.Block(blocked)
	fx := effect{heal: func(context.Context) error {
		network.Block(nil)
		return nil
	}}
	if in.Kind == schedule.Flap {
		fx.during = func(ctx context.Context) {
			for turn := 0; deadline.Sleep(ctx, flapEvery) == nil; turn++ {
				network.Block([]func(int, int) bool{nil, blocked}[turn%2])
			}
		}
	}
	return fx, nil
}

func arrow(l schedule.Links) string {
	switch {
	case l.Deaf && l.Mute:
		return "cut off from"
	case l.Deaf:
		return "cannot hear"
	}
	return "cannot send to"
}

func namesOf(members []*host, indexes []int) []string {
	names := make([]string, len(indexes))
	for i, at := range indexes {
		names[i] = members[at].name
	}
	slices.Sort(names)
	return names
}

// noteOwners notes which members own each partition of keys.
func (t *trial) noteOwners(ctx context.Context, e *episode) error {
	return retry(ctx, func() error {
		c, _, err := t.view(ctx, e.members[0])
		if err != nil {
			return err
		}
		e.owners = make([][]int, len(c.Layout.Partitions))
		for p, names := range c.Layout.Partitions {
			for _, name := range names[:replicas] {
				e.owners[p] = append(e.owners[p], slices.IndexFunc(e.members, func(h *host) bool { return h.name == name }))
			}
		}
		return nil
	})
}

// disturb adds one kind of noise to all links between nodes.
func (t *trial) disturb(_ context.Context, in injection) (effect, error) {
	network := t.stage.network
	noise := network.Noise()
	switch in.Kind {
	case schedule.Delay:
		noise.Delay, noise.Reorder = linkDelay, noiseShare
		in.notef("%v each way", linkDelay)
	case schedule.Loss:
		noise.Loss = noiseShare
		in.notef("%v%% lost", 100*noiseShare)
	case schedule.Duplicate:
		noise.Duplicate = noiseShare
		in.notef("%v%% twice", 100*noiseShare)
	default:
		noise.Corrupt = brokenShare
		in.notef("%v%% corrupt", 100*brokenShare)
	}
	network.Disturb(noise)
	return effect{heal: func(context.Context) error {
		network.Disturb(rig.Noise{})
		return nil
	}}, nil
}
