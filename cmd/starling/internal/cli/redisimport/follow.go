package redisimport

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/base/deadline"
)

const (
	// roundPause is the time between two rounds, and before a new feed is opened.
	roundPause = 250 * time.Millisecond
	// quietTime is how long the source must stay unchanged for a cutover to finish.
	quietTime = time.Second
	// maxWrites is how often an unchanged key is written before it counts as failed. The first write may be a patch.
	maxWrites = 2
	// maxBacklog is the number of waiting keys at which a round interrupts a scan, even if it is not yet due.
	maxBacklog = 100_000
	// sampleKeys is the number of unchanged keys that a cutover compares.
	sampleKeys = 500
)

var errUnstorable = errors.New("the copy still differs after it was rewritten: " +
	"either another client writes this key in the target, or Starling cannot store it exactly")

// A follower keeps the target equal to a source that is in use.
//
// It opens a feed, and then compares all keys. From then on, each key is waiting in the feed or in pending, is listed
// in failures, or was found equal on both servers after its last change. A round compares the waiting keys, and
// writes those that differ. They stay pending, so that the next round verifies them. Once the writers have stopped,
// a round that finds no difference thus completes the verification of the whole database, however large it is.
//
// If the feed fails, the follower opens another and compares all keys again.
type follower struct {
	im    *importer
	feed  *feed
	state sourceState

	cuttingOver bool
	appliedTo   time.Time // the target has all changes from before this time; zero until all keys were compared
	nextRound   time.Time // when a round should interrupt the current scan
	nextStatus  time.Time

	// While batches run, im.mu guards the remaining fields.
	pending    map[string]int // keys to compare, and how often each was written since it last changed
	failures   map[string]error
	streams    map[string]uint64    // all streams, with the last checksum of their consumer groups, which the feed omits
	doubtful   map[string]time.Time // keys with an unacknowledged write, which could still be applied after a later one
	changes    int                  // the number of differences found, apart from expiries and failures
	lastChange string               // the key of the latest one
}

func newFollower(im *importer, state sourceState) *follower {
	return &follower{im: im, state: state, doubtful: make(map[string]time.Time)}
}

// run copies the source, and follows it until the cutover. It outlasts transient errors of any duration.
func (f *follower) run(ctx context.Context) error {
	im := f.im
	if err := im.retry(ctx, func() error { return im.removeUnfinished(ctx) }); err != nil {
		return err
	}
	for _, note := range im.result.Notes { // the result appears only after the cutover, which is too late to plan for them
		f.printLinef("note: %s", note)
	}
	im.ownsTarget, im.Replace = true, true
	err := im.scanKeys(ctx, im.source.primaries, "copying", im.inParallel(im.inBatches(f.copyBatch)))
	im.result.Failed, im.result.Failures = 0, nil // the comparison tries these keys again
	if err == nil {
		err = f.followFeed(ctx)
	}
	for reported := ""; ; err = f.followFeed(ctx) {
		if _, transient := errors.AsType[transientError](err); !transient || deadline.Sleep(ctx, roundPause) != nil {
			break
		}
		if err.Error() != reported || !f.appliedTo.IsZero() {
			reported = err.Error()
			f.printLinef("not ready, because all keys must be compared again: %v", err)
		}
	}
	im.result.Failed = len(f.failures)
	for _, name := range slices.Sorted(maps.Keys(f.failures)) {
		im.result.addDifference(name, f.failures[name])
	}
	return err
}

func (f *follower) copyBatch(ctx context.Context, keys []*key) error {
	err := f.im.copyBatch(ctx, keys)
	if err != nil {
		f.markDoubtful(selectKeys(keys, func(k *key) bool { return k.written || k.overwrites }))
	}
	return err
}

func (f *follower) markDoubtful(keys []*key) {
	f.im.mu.Lock()
	defer f.im.mu.Unlock()
	for _, k := range keys {
		f.doubtful[k.name] = time.Now()
	}
}

// recheckDoubtful makes the doubtful keys pending once their writes can no longer arrive, or at the cutover.
func (f *follower) recheckDoubtful() {
	for name, sent := range f.doubtful {
		if f.cuttingOver || time.Since(sent) > replyTimeout {
			f.pending[name] = 0
			delete(f.doubtful, name)
		}
	}
}

// followFeed opens a feed, compares all keys, and applies changes until the cutover is complete.
func (f *follower) followFeed(ctx context.Context) error {
	f.appliedTo = time.Time{}
	state, err := f.inspectSource(ctx)
	if err != nil {
		return err
	}
	f.state = state
	if f.feed, err = openFeed(ctx, f.im.source.primaries, &f.im.Config); err != nil {
		return err
	}
	defer f.feed.close()
	f.pending, f.failures, f.streams = make(map[string]int), make(map[string]error), make(map[string]uint64)
	if err := f.compareAll(ctx); err != nil {
		return err
	}
	for announced := false; !f.cuttingOver; {
		if err := f.catchUp(ctx); err != nil {
			return err
		}
		if !announced && len(f.failures) == 0 {
			announced = true
			f.printLinef("ready to cut over: when the lag is low, stop the writers, and run: kill -USR1 %d", os.Getpid())
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-f.im.Cutover:
			f.cuttingOver = true
		case <-time.After(roundPause):
		}
	}
	return f.cutOver(ctx)
}

func (f *follower) inspectSource(ctx context.Context) (state sourceState, err error) {
	err = f.im.retry(ctx, func() (err error) {
		state, err = f.im.source.inspect(ctx)
		return err
	})
	return state, cmp.Or(err, state.checkFollowable(f.state))
}

// compareAll synchronizes all keys of the source, and then the keys that only the target has.
func (f *follower) compareAll(ctx context.Context) error {
	im := f.im
	im.result.Verified = 0
	if err := im.scanKeys(ctx, im.source.primaries, "verifying", f.syncPage); err != nil {
		return err
	}
	return im.scanKeys(ctx, []*server{im.target}, "checking for deletions", func(ctx context.Context, names []string) error {
		extra, err := im.findMissingInSource(ctx, names)
		if err != nil {
			return err
		}
		return f.syncPage(ctx, extra)
	})
}

// syncPage synchronizes a page of a scan. It first runs a round if one is due. Rounds normally get a tenth of the time.
func (f *follower) syncPage(ctx context.Context, names []string) error {
	waiting, err := f.feed.countChanges()
	if began := time.Now(); err == nil && (began.After(f.nextRound) || waiting+len(f.pending) > maxBacklog) {
		err = f.runRound(ctx)
		f.nextRound = time.Now().Add(roundPause + 9*time.Since(began))
	}
	if err != nil {
		return err
	}
	return f.processKeys(ctx, names, f.syncBatch)
}

// catchUp runs a round after all keys have been compared, and reports the lag.
func (f *follower) catchUp(ctx context.Context) error {
	began := time.Now()
	if err := f.runRound(ctx); err != nil {
		return err
	}
	f.appliedTo = began
	f.printStatus()
	return nil
}

// runRound applies the changes that the source acknowledged before the call, and verifies the previous round's writes.
func (f *follower) runRound(ctx context.Context) error {
	changed, err := f.feed.takeChanges()
	if err != nil {
		return err
	}
	state, err := f.inspectSource(ctx)
	if err != nil {
		return err
	}
	if !state.hasSameLayout(f.state) {
		return transientError{errLayoutChanged}
	}
	if hasNewElement(state.missingReplicas, f.state.missingReplicas) {
		f.printLinef("the source has lost contact with replicas (%s): check that it is still the primary before you cut over",
			strings.Join(state.missingReplicas, ", "))
	}
	for name := range changed {
		f.pending[name] = 0
	}
	f.recheckDoubtful()
	if state.groupStats != f.state.groupStats || !state.hasStats {
		if err := f.processKeys(ctx, slices.Sorted(maps.Keys(f.streams)), f.compareGroups); err != nil {
			return err
		}
	}
	f.state = state
	return f.processKeys(ctx, slices.Sorted(maps.Keys(f.pending)), f.syncBatch)
}

// processKeys passes the keys to process in concurrent batches.
func (f *follower) processKeys(ctx context.Context, names []string, process func(context.Context, []*key) error) error {
	for page := range slices.Chunk(names, scanCount) {
		if _, err := f.feed.countChanges(); err != nil { // the source may have restarted without its data
			return err
		}
		if err := f.im.inParallel(f.im.inBatches(process))(ctx, page); err != nil {
			return err
		}
		if len(f.failures) > maxFailures {
			return fmt.Errorf("more than %d keys cannot be copied: see the reasons in the output", maxFailures)
		}
		if len(page) == scanCount {
			f.printStatus()
		}
	}
	return nil
}

// cutOver runs rounds until the source has been quiet for quietTime and all writes are verified.
func (f *follower) cutOver(ctx context.Context) error {
	f.printLinef("cutting over: start the application only after this command has succeeded")
	for name := range f.failures {
		f.pending[name] = 0
	}
	for quietSince := time.Now(); ; {
		before := f.changes
		if err := f.catchUp(ctx); err != nil {
			return err
		}
		isQuiet := func() bool {
			return f.changes == before && f.appliedTo.Sub(quietSince) >= quietTime && len(f.doubtful) == 0
		}
		if isQuiet() {
			if err := f.runFinalChecks(ctx); err != nil || isQuiet() {
				return err
			}
		}
		if f.changes > before {
			quietSince = f.appliedTo
		}
		if err := deadline.Sleep(ctx, roundPause-time.Since(f.appliedTo)); err != nil {
			return err
		}
	}
}

// runFinalChecks checks both servers. That can take seconds, so a last round finds any change in the meantime.
func (f *follower) runFinalChecks(ctx context.Context) error {
	if err := f.checkSample(ctx); err != nil {
		return err
	}
	state, err := f.im.ruleOutFailover(ctx, f.inspectSource)
	if err != nil {
		return err
	}
	f.im.result.addSourceNotes(state)
	return f.catchUp(ctx)
}

// checkSample compares some small keys that should be equal. It detects a target that was flushed or replaced.
func (f *follower) checkSample(ctx context.Context) error {
	im, differing := f.im, []*key(nil)
	compare := im.inBatches(func(ctx context.Context, keys []*key) error {
		keys = selectKeys(keys, func(k *key) bool { return k.size <= assumedKeyBytes && f.failures[k.name] == nil })
		if err := im.compareKeys(ctx, keys); err != nil {
			return err
		}
		differing = append(differing, selectKeys(keys, (*key).isDifferent)...)
		return nil
	})
	for _, primary := range im.source.primaries {
		names, _, err := im.fetchNames(ctx, primary, "0", 1+sampleKeys/len(im.source.primaries))
		if err := cmp.Or(err, compare(ctx, names)); err != nil {
			return err
		}
	}
	if len(differing) > 0 {
		return transientError{fmt.Errorf("the key %s differs, so another client may have changed the target", formatName(differing[0].name))}
	}
	return nil
}

// compareGroups makes those streams pending whose consumer groups or counters differ.
func (f *follower) compareGroups(ctx context.Context, keys []*key) error {
	if err := f.im.describeKeys(ctx, keys, false); err != nil {
		return err
	}
	for _, k := range keys {
		k.source.skipEntries, k.target.skipEntries = true, true
	}
	if err := f.im.readChecksums(ctx, keys); err != nil {
		return err
	}
	f.im.mu.Lock()
	defer f.im.mu.Unlock()
	for _, k := range keys {
		_, pending := f.pending[k.name]
		failed, changed := f.failures[k.name] != nil, f.streams[k.name] != k.source.checksum
		f.streams[k.name] = k.source.checksum
		// Only a change restarts the count of writes, or a stream that cannot be copied would be rewritten forever.
		if (failed || !k.isEqual()) && (changed || (!pending && !failed)) {
			f.pending[k.name] = 0
		}
	}
	return nil
}

// An action is what a comparison calls for.
type action int

const (
	actionNone action = iota
	actionWrite
	actionDelete
	actionFail
)

// chooseAction decides on a compared key, given how often it was written since it last changed.
func chooseAction(k *key, writes int) action {
	switch {
	case k.source.isGone() && (k.target.kind == typeNone || k.target.kind == ""): // no type means that the name is invalid
		return actionNone
	case k.source.isGone():
		return actionDelete
	case k.isEqual():
		return actionNone
	case k.source.err != nil || k.target.kind == "":
		return actionFail
	case writes > 0 && k.target.kind == typeNone && isExpiring(k.source.expiry):
		return actionNone
	case writes >= maxWrites:
		return actionFail
	}
	return actionWrite
}

// syncBatch makes one attempt to compare the keys, and to write or delete those that differ.
func (f *follower) syncBatch(ctx context.Context, keys []*key) error {
	im, writes := f.im, make([]int, len(keys))
	im.mu.Lock()
	for i, k := range keys {
		writes[i] = f.pending[k.name]
		k.patch = writes[i] == 0
	}
	im.mu.Unlock()
	if err := im.compareKeys(ctx, keys); err != nil {
		return err
	}
	byAction := make([][]*key, actionFail+1)
	for i, k := range keys {
		a := chooseAction(k, writes[i])
		byAction[a] = append(byAction[a], k)
	}
	if err := cmp.Or(im.deleteKeys(ctx, byAction[actionDelete]), im.writeKeys(ctx, byAction[actionWrite])); err != nil {
		f.markDoubtful(slices.Concat(byAction[actionDelete], byAction[actionWrite]))
		return err
	}
	im.mu.Lock()
	defer im.mu.Unlock()
	for a, keys := range byAction {
		for _, k := range keys {
			f.recordOutcome(k, action(a))
		}
	}
	return nil
}

// recordOutcome updates the follower after an action on a key.
func (f *follower) recordOutcome(k *key, a action) {
	result, writes := &f.im.result, f.pending[k.name]
	delete(f.pending, k.name)
	if k.source.kind != typeStream {
		delete(f.streams, k.name)
	} else if _, known := f.streams[k.name]; !known {
		f.streams[k.name] = 0
	}
	failure := k.source.lost
	switch a {
	case actionNone:
		if !k.source.isGone() && failure == nil {
			result.Verified++
			result.addNote(k.source.note, k.name)
		}
	case actionDelete:
		result.Deleted++
		if !isExpiring(k.target.expiry) {
			f.changes, f.lastChange = f.changes+1, k.name
		}
	case actionWrite:
		if k.source.existing != nil || k.source.isGone() {
			failure = f.failures[k.name] // the next comparison decides, and replaces a failed patch with a full copy
		} else if failure = cmp.Or(k.source.err, failure); failure != nil {
			break
		}
		result.Updated++
		f.pending[k.name] = writes + 1
		f.changes, f.lastChange = f.changes+1, k.name
	case actionFail:
		failure = cmp.Or(k.source.err, k.target.err, k.checkAddedExpiry(), errUnstorable)
	}
	if delete(f.failures, k.name); failure != nil {
		f.failures[k.name] = failure
	}
}

// printStatus prints the lag and the keys that cannot be copied, at most once per base.LineInterval.
func (f *follower) printStatus() {
	if f.appliedTo.IsZero() || time.Now().Before(f.nextStatus) {
		return
	}
	f.nextStatus = time.Now().Add(base.LineInterval)
	waiting, _ := f.feed.countChanges() // the next round reports the error
	f.printLinef("following: lag %.1f s, %d changed keys waiting, %d failed", time.Since(f.appliedTo).Seconds(), waiting, len(f.failures))
	for _, name := range slices.Sorted(maps.Keys(f.failures))[:min(3, len(f.failures))] {
		f.printLinef("failed: %s: %v", formatName(name), f.failures[name])
	}
	if f.cuttingOver && len(f.pending) > 0 {
		f.printLinef("waiting for the writers to stop: the last key to change was %s", formatName(f.lastChange))
	}
}

func (f *follower) printLinef(format string, args ...any) {
	base.Printf(f.im.env.Stderr, "%s\n", strings.Map(replaceControl, fmt.Sprintf(format, args...)))
}
