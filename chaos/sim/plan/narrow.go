package plan

import (
	"cmp"
	"time"

	"github.com/starling-kv/starling/chaos/sim/random"
)

// DrawNarrow is like [Draw] for a run in which rounds of garbage collection leave out members. The default bucket gets
// replicas_only, either from the start or after clients may have left fallback copies and records with a larger n.
func DrawNarrow(seed uint64, cfg Config) Plan {
	const bucketN = 3
	rng := random.NewRand(seed, random.SaltNarrow)
	cfg.Nodes, cfg.Aging = cmp.Or(cfg.Nodes, 4+rng.IntN(3)), rng.IntN(2) == 0
	p := Draw(seed, cfg)
	p.ReplicasOnly = true
	if rng.IntN(2) == 0 {
		p.ReplicasOnlyAt = time.Duration(rng.Int64N(int64(p.Length / 2)))
	}
	for i := range p.Ops {
		// A few requests keep the options that the bucket refuses, because a node may not know the property yet.
		if o := &p.Ops[i]; o.At > p.ReplicasOnlyAt && p.Zones == 0 && !o.BucketDefaults && rng.IntN(10) > 0 {
			o.Sloppy, o.N, o.R, o.W = false, min(o.N, bucketN), min(o.R, bucketN), min(o.W, bucketN)
		}
	}
	return p
}
