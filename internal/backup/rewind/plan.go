// Package rewind makes some keys of a cluster equal to a backup. It compares that backup with a new one, the undo point, and
// writes the keys whose contents differ.
//
// Invariants:
//   - The plan is complete before the first write, so a refused rewind changes nothing.
//   - No key is deleted because a backup is incomplete or damaged.
//   - Unless the writers are stopped, the changes to a key group are one atomic step, after which all of its selected keys
//     equal the backup.
//   - Unless the rewind is forced, it replaces only data that the undo point has. Otherwise it names the keys that lose writes.
package rewind

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/starling-kv/starling/coordinator/wholekey"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// Options describes a rewind in one bucket.
type Options struct {
	Past, UndoPoint *backup.Manifest
	Only            repository.Selection
	// PastPolicy and Policy are the bucket's conflict policy in the backup and in the cluster.
	PastPolicy, Policy bucket.Policy
	// LinkMode is that of the bucket in the cluster.
	LinkMode bucket.LinkMode
	// IsAtomic says that the cluster can change a key group of the bucket atomically.
	IsAtomic bool
	// Force also replaces keys that have changed since the undo point.
	Force bool
	// Journal is [wholekey.Step.Journal]. It must have begun before the undo point.
	Journal uint32
	Now     time.Time // the cluster's time, by which expiries are judged
	// Done reports progress with the number of partitions just compared.
	Done func(partitions int)
}

// needsReserve reports whether a step must be able to undo writes to the keys that equal the backup at the undo point.
func (o *Options) needsReserve() bool { return o.Force && o.Journal != 0 }

// Counts holds numbers of keys.
type Counts struct {
	Overwritten int `json:"overwritten"`
	Recreated   int `json:"recreated"`
	Deleted     int `json:"deleted"`
}

// Total returns the number of keys that change.
func (c *Counts) Total() int { return c.Overwritten + c.Recreated + c.Deleted }

// Add adds o to c.
func (c *Counts) Add(o Counts) {
	c.Overwritten, c.Recreated, c.Deleted = c.Overwritten+o.Overwritten, c.Recreated+o.Recreated, c.Deleted+o.Deleted
}

// maxExamples limits the keys that a [Result] names.
const maxExamples = 1000

// Result reports what a rewind has done, or would do.
type Result struct {
	Counts

	// Expired counts the keys that would return if their expiry in the backup had not passed.
	Expired int `json:"expired"`
	// Skipped counts the keys in groups that clients have changed since the undo point. Changed names one key of such groups.
	Skipped int      `json:"skipped"`
	Changed []kv.Key `json:"-"`
	// Failed counts the other keys that were not rewound. Failures names one key of their groups.
	Failed   int                  `json:"failed"`
	Failures []repository.Failure `json:"-"`
	// LacksJournal says that some groups have failed for a reason that a new journal and undo point can remove.
	LacksJournal bool `json:"-"`
	// Discarded names all keys in which a forced rewind has replaced writes that the undo point lacks.
	Discarded []kv.Key `json:"-"`
	// Incomplete lists the partitions that were left unchanged, because a backup may lack some of their keys.
	Incomplete []int `json:"incomplete_partitions,omitempty"`
}

func (r *Result) addFailure(key kv.Key, err error) {
	if len(r.Failures) < maxExamples {
		r.Failures = append(r.Failures, repository.Failure{Key: key, Err: err})
	}
}

// Plan holds the steps of a rewind in a temporary file.
type Plan struct {
	// Expected is the result if all steps succeed.
	Expected Result
	// NotAtomic says why a group needs several steps, although [Options.IsAtomic] is set. It is empty if none does.
	NotAtomic string
	// HasKeys is false if neither backup has a trace of the selection.
	HasKeys bool

	options Options
	steps   *repository.ScratchFile
	group   groupPlan
}

// groupPlan is the state of the key group that is being planned.
type groupPlan struct {
	key     kv.Key
	start   int64 // the offset of its first step
	counts  Counts
	failed  int             // the number of keys that cannot be rewound
	waiting []plannedChange // the changes that are in no step yet
	bytes   int             // their size
	isSplit bool

	reserve      []wholekey.Change // see [wholekey.Step.Reserve]
	reserveBytes int
	lacksReserve bool // some key of the backup is neither planned nor in the reserve
}

type plannedChange struct {
	wholekey.Change

	bytes  int
	counts Counts
}

// These limit a step of a group that takes several, so that a node finishes it within its timeout.
const (
	partBytes    = 2 << 20
	partKeysSlow = 64 // for keys that the node writes one after the other
)

// NewPlan compares the two backups, which v must be able to read. The caller must close the plan.
func NewPlan(ctx context.Context, v *repository.Repository, o Options) (*Plan, error) {
	steps, err := repository.NewScratchFile()
	if err != nil {
		return nil, err
	}
	p := &Plan{options: o, steps: steps}
	found, err := v.Compare(ctx, repository.CompareOptions{
		Older: o.Past, Newer: o.UndoPoint, Only: o.Only, WholeGroups: o.needsReserve(), Visit: p.addKey, Done: o.Done,
	})
	if err == nil {
		err = p.finishGroup()
	}
	if err != nil {
		steps.Close()
		return nil, err
	}
	p.Expected.Incomplete, p.HasKeys = found.Incomplete, found.HasRecords || len(found.Incomplete) > 0
	return p, nil
}

// Close removes the plan's file.
func (p *Plan) Close() { p.steps.Close() }

var errMayBeMissed = errors.New("the backup may lack this data only because a node was unreachable: " +
	"delete it yourself, or choose a backup that has read all replicas")

var errUnread = errors.New("the backup or the undo point could not read this key's replicas: " +
	"start all members, and choose a backup that has read them")

func (p *Plan) addKey(d repository.KeyDifference) error {
	if d.Key.Log() != p.group.key {
		if err := p.finishGroup(); err != nil {
			return err
		}
		p.group = groupPlan{key: d.Key.Log(), start: p.steps.Size(), isSplit: !p.options.IsAtomic}
	}
	if d.Damage != nil && d.IsUnchanged {
		p.group.lacksReserve = true
		return nil
	}
	if d.Damage != nil {
		p.failKey(d.Key, fmt.Errorf("%w: choose another backup with --at", d.Damage))
		return nil //nolint:nilerr // the result lists the key, and other groups can still be rewound
	}
	o := &p.options
	from, to := readContents(d.Newer, o.Policy, o.Now), readContents(d.Older, o.PastPolicy, o.Now)
	if !d.IsUnchanged && !to.Exists() && readContents(d.Older, o.PastPolicy, o.Past.Time).Exists() {
		p.Expected.Expired++
	}
	switch {
	case from.Digest() == to.Digest():
		p.reserveKey(d.Key, to)
		return nil
	case mayHaveMissed(o.Past, &d):
		p.failKey(d.Key, errMayBeMissed)
		return nil
	case d.IsUnread:
		p.failKey(d.Key, errUnread)
		return nil
	}
	if err := o.LinkMode.CheckFeatures(d.Key.Bucket, to.FindFeatures()); err != nil {
		return fmt.Errorf("%v cannot be rewound: %w", d.Key, err)
	}
	return p.addChange(&d, from, to)
}

// reserveKey keeps the contents of a key that needs no change, in case a client writes it before the group's step.
func (p *Plan) reserveKey(key kv.Key, past wholekey.Contents) {
	if !p.options.needsReserve() || !past.Exists() {
		return
	}
	g := &p.group
	change, size := wholekey.PlanChange(key, past, past, true)
	if len(past.Values) > 1 || g.reserveBytes+size > wholekey.MaxStepBytes {
		g.lacksReserve = true
		return
	}
	g.reserve, g.reserveBytes = append(g.reserve, change), g.reserveBytes+size
}

// buildStep returns the step for changes of the given size, with the group's reserve if that fits.
func (p *Plan) buildStep(changes []wholekey.Change, size int) wholekey.Step {
	g, s := &p.group, wholekey.Step{Changes: changes, Journal: p.options.Journal}
	if p.options.needsReserve() && !g.isSplit && size+g.reserveBytes <= wholekey.MaxStepBytes {
		s.Reserve, s.RemovesOthers = g.reserve, !g.lacksReserve
	}
	return s
}

func (p *Plan) failKey(key kv.Key, err error) {
	p.group.failed++
	p.Expected.addFailure(key, err)
}

func classifyChange(from, to wholekey.Contents) Counts {
	switch {
	case !to.Exists():
		return Counts{Deleted: 1}
	case !from.Exists():
		return Counts{Recreated: 1}
	}
	return Counts{Overwritten: 1}
}

func (p *Plan) addChange(d *repository.KeyDifference, from, to wholekey.Contents) error {
	g := &p.group
	whole, size := wholekey.PlanChange(d.Key, from, to, p.options.Force)
	switch {
	case g.isSplit:
	case len(to.Values) > 1:
		g.isSplit, p.NotAtomic = true, fmt.Sprintf("%v has siblings", d.Key)
	case g.bytes+size > wholekey.MaxStepBytes:
		g.isSplit, p.NotAtomic = true, fmt.Sprintf("the changes to the key group of %v exceed %d MiB", d.Key, wholekey.MaxStepBytes>>20)
	}
	parts := []wholekey.Change{whole}
	if !p.options.IsAtomic || size > wholekey.MaxStepBytes || len(to.Values) > 1 {
		parts = wholekey.SplitChange(d.Key, from, to, p.options.Force, partBytes)
		if size = max(size, partBytes/partKeysSlow); len(parts) > 1 || len(to.Values) > 1 {
			size = partBytes // each needs a step of its own
		}
	}
	minN, maxN := findFactors(d, p.options.UndoPoint)
	for _, part := range parts {
		part.MinN, part.MaxN = minN, maxN
		g.waiting, g.bytes = append(g.waiting, plannedChange{Change: part, bytes: size}), g.bytes+size
	}
	counts := classifyChange(from, to)
	g.waiting[len(g.waiting)-1].counts = counts
	g.counts.Add(counts)
	return p.storeSteps(false)
}

// storeSteps moves waiting changes into the plan's file. Unless the group is finished, it keeps those that more may join.
func (p *Plan) storeSteps(isFinished bool) error {
	g := &p.group
	for len(g.waiting) > 0 && (isFinished || (g.isSplit && g.bytes > partBytes)) {
		s := step{key: g.waiting[0].Key, continuesGroup: p.steps.Size() > g.start}
		var changes []wholekey.Change
		for i := range g.waiting {
			c := &g.waiting[i]
			if g.isSplit && i > 0 && s.bytes+c.bytes > partBytes {
				break
			}
			changes, s.bytes = append(changes, c.Change), s.bytes+c.bytes
			s.counts.Add(c.counts)
		}
		clear(g.waiting[:len(changes)])
		g.waiting, g.bytes = g.waiting[len(changes):], g.bytes-s.bytes
		if err := p.steps.Append(wholekey.AppendStep(s.encodeHeader(), p.buildStep(changes, s.bytes))); err != nil {
			return err
		}
	}
	return nil
}

// finishGroup completes the steps of the current group, or drops them all if one of its keys cannot be rewound.
func (p *Plan) finishGroup() error {
	g := &p.group
	if g.failed > 0 {
		p.steps.Truncate(g.start)
		p.Expected.Failed += g.failed + g.counts.Total()
		return nil
	}
	p.Expected.Add(g.counts)
	return p.storeSteps(true)
}
