package redisimport

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"
)

// unfinishedSet names a set in the target. It lists the keys that an import has begun but not finished writing.
const unfinishedSet = "starling:import:unfinished"

// clockTolerance is the assumed maximum difference between the clocks of the source, the target and the importer.
const clockTolerance = 2 * time.Second

// assumedKeyBytes stands in for the size of a key if the source does not allow MEMORY USAGE.
const assumedKeyBytes = 32 << 10

var (
	errExists  = errors.New("the target already has this key with other contents or another expiry: use --replace to overwrite it")
	errMissing = errors.New("the key is missing in the target, probably because it was created during the import: run the import again")
	errChanged = errors.New("the copy differs: if the key changed during the import, use --follow, or stop the writers and " +
		"run the import again with --replace; otherwise, Starling cannot store it exactly")
	errDefaultTTL = errors.New("only the copy has an expiry: if the target's bucket has a default TTL, remove it until the import " +
		"has finished; then run the import again with --replace")
	errExtra = errors.New("only the target has this key, perhaps because it was deleted in the source: use --delete-extra or --keep-extra")
)

// A key is one key of a batch. It outlives the attempts to copy or verify the batch.
type key struct {
	name       string
	size       int64 // estimated bytes in the source
	owned      bool  // an import wrote the key's contents in the target, so they may be deleted
	marked     bool  // the key may be listed in unfinishedSet
	written    bool  // this run has sent writes for the key
	overwrites bool  // the target had other contents before this run
	erased     bool  // this run has deleted those contents
	patch      bool  // write only the items that differ, if the type allows it

	source, target *reader // the state of the current attempt
}

// splitBySize estimates the size of each key, and divides the keys into batches of about pageBytes.
func (im *importer) splitBySize(ctx context.Context, names []string) (batches [][]*key, err error) {
	keys, requests := make([]*key, len(names)), make([]request, len(names))
	for i, name := range names {
		k := &key{name: name, owned: im.unfinished[name], marked: im.unfinished[name]}
		keys[i], requests[i] = k, request{
			args:   []any{"MEMORY", "USAGE", name, "SAMPLES", pageItems},
			handle: func(reply any) { k.size = asInt(reply) },
			reject: func(error) { k.size = assumedKeyBytes },
		}
	}
	if err := im.retry(ctx, func() error { return im.source.send(ctx, requests...) }); err != nil {
		return nil, err
	}
	for len(keys) > 0 {
		n, size := 1, keys[0].size
		for ; n < len(keys) && size+keys[n].size <= pageBytes; n++ {
			size += keys[n].size
		}
		batches, keys = append(batches, keys[:n]), keys[n:]
	}
	return batches, nil
}

// describeKeys begins an attempt. It gives each key new readers, and reads its type and expiry from both servers.
// With assumeNew, it does not look for unwritten strings in the target, where SET NX cannot harm an existing key.
func (im *importer) describeKeys(ctx context.Context, keys []*key, assumeNew bool) error {
	requests := make([]request, 0, 3*len(keys))
	for _, k := range keys {
		k.source = &reader{name: k.name, features: im.source.features}
		k.target = &reader{name: k.name, features: features{legacy: im.source.legacy}}
		requests = append(requests, k.source.requestType(), k.source.requestExpiry(im.source.legacy))
	}
	if err := im.source.send(ctx, requests...); err != nil {
		return err
	}
	requests = requests[:0]
	for _, k := range keys {
		switch {
		case k.source.kind != typeString:
			requests = append(requests, k.target.requestType(), k.target.requestExpiry(false))
		case assumeNew && !k.written:
			k.target.kind = typeNone
		default: // a node loads a key only once for consecutive commands
			requests = append(requests, k.target.requestType(), k.target.requestExpiry(false), k.target.requestString())
		}
	}
	return im.target.send(ctx, requests...)
}

// readChecksums reads the keys from both servers.
func (im *importer) readChecksums(ctx context.Context, keys []*key) error {
	sources, targets := make([]*reader, 0, len(keys)), make([]*reader, 0, len(keys))
	for _, k := range keys {
		k.source.start(k.size)
		sources = append(sources, k.source)
		if k.target.kind == k.source.kind {
			if k.patch {
				k.target.wanted = k.source
			}
			k.target.start(k.size)
			targets = append(targets, k.target)
		}
	}
	discard := func() error { return nil }
	if err := readPages(ctx, im.source, sources, discard); err != nil {
		return err
	}
	return readPages(ctx, im.target, targets, discard)
}

// compareKeys reads all that isEqual needs.
func (im *importer) compareKeys(ctx context.Context, keys []*key) error {
	if err := im.describeKeys(ctx, keys, false); err != nil {
		return err
	}
	return im.readChecksums(ctx, keys)
}

// isDifferent reports whether the source has the key, and the target's copy differs for a reason other than expiry.
func (k *key) isDifferent() bool {
	return !k.source.isGone() && !k.isEqual() && !isExpiring(k.source.expiry)
}

// isEqual reports whether both servers have the same contents and expiry, according to readChecksums.
func (k *key) isEqual() bool {
	source, target := k.source.keyState, k.target.keyState
	if k.source.legacy && max(source.expiry-target.expiry, target.expiry-source.expiry) < clockTolerance.Milliseconds() {
		target.expiry = source.expiry // the source's expiry was computed from a TTL
	}
	return source == target && k.source.err == nil && k.target.err == nil
}

// checkAddedExpiry returns an error if the key expires only in the target.
func (k *key) checkAddedExpiry() error {
	if k.source.expiry == 0 && k.target.expiry > 0 {
		return errDefaultTTL
	}
	return nil
}

// isExpiring reports whether one server may already have removed a key with this expiry while the other has not.
func isExpiring(expiry int64) bool {
	return expiry > 0 && expiry < time.Now().Add(clockTolerance).UnixMilli()
}

// copyBatch makes one attempt to copy the keys. It counts them only if it succeeds, and is safe to repeat.
func (im *importer) copyBatch(ctx context.Context, keys []*key) error {
	if err := im.describeKeys(ctx, keys, im.targetWasEmpty); err != nil {
		return err
	}
	if err := im.readChecksums(ctx, selectKeys(keys, func(k *key) bool { return k.target.kind != typeNone })); err != nil {
		return err
	}
	var todo []*key
	for _, k := range keys {
		switch {
		case k.source.err != nil || k.target.err != nil || k.source.kind == typeNone:
		case k.target.kind == typeNone:
			todo = append(todo, k)
		case k.isEqual():
		case k.owned || im.Replace:
			k.overwrites = k.overwrites || !k.written
			todo = append(todo, k)
		default:
			k.source.fail(errExists)
		}
	}
	if err := im.writeKeys(ctx, todo); err != nil {
		return err
	}
	if err := im.updateUnfinished(ctx, "SREM", selectKeys(keys, func(k *key) bool { return k.marked })); err != nil {
		return err
	}
	im.countCopied(keys)
	return nil
}

// writeKeys copies the keys page by page. It removes the partial copy of a key that cannot be completed.
func (im *importer) writeKeys(ctx context.Context, keys []*key) error {
	removals := make([]request, 0, len(keys))
	readers := make([]*reader, len(keys))
	for i, k := range keys {
		removals = append(removals, k.prepareWrite(im.maxValue)...)
		readers[i] = k.source
	}
	if err := im.target.send(ctx, removals...); err != nil {
		return err
	}
	if err := readPages(ctx, im.source, readers, func() error { return im.writePages(ctx, keys) }); err != nil {
		return err
	}
	return im.deleteKeys(ctx, selectKeys(keys, func(k *key) bool { return k.marked && k.source.err != nil }))
}

// prepareWrite gives the key a new reader for the source, and returns the requests that remove the target's old
// contents. It keeps those contents if the comparison has shown that the new ones exceed maxValue.
func (k *key) prepareWrite(maxValue int) (removals []request) {
	compared := k.source
	k.source = &reader{
		name: k.name, features: compared.features, keyState: keyState{kind: compared.kind, expiry: compared.expiry},
	}
	switch {
	case k.target.kind == typeNone:
	case compared.longest > maxValue:
		k.source.fail(fmt.Errorf("a value of %d bytes exceeds the limit of %d: raise max-value, or split the value", compared.longest, maxValue))
	case compared.kind == typeString:
		k.source.overwrite = true
	case k.patch && k.target.kind == compared.kind && (compared.hashes != nil || compared.kind == typeStream):
		k.source.existing = k.target
		if k.target.expiry > 0 {
			removals = append(removals, request{args: []any{"PERSIST", k.name}})
		}
		for _, args := range k.target.removals {
			removals = append(removals, request{args: args, reject: k.source.fail})
		}
	default:
		k.erased = k.overwrites
		removals = append(removals, requestDelete(k.name))
	}
	k.source.start(k.size)
	return removals
}

// writePages sends the page that was last read for each key.
func (im *importer) writePages(ctx context.Context, keys []*key) error {
	var writes []request
	var newlyMarked []*key
	for _, k := range keys {
		r := k.source
		if r.err == nil && len(r.reads) == 0 && r.expiry > 0 && r.kind != typeString && r.items > 0 {
			r.queueWrite("PEXPIREAT", r.name, r.expiry) // last, or a later page could recreate an expired key
			r.expiry = 0
		}
		if !k.marked && len(r.writes) > 0 && len(r.writes)+len(r.reads) > 1 {
			newlyMarked = append(newlyMarked, k)
		}
		writes = append(writes, r.writes...)
	}
	if err := im.updateUnfinished(ctx, "SADD", newlyMarked); err != nil {
		return err
	}
	for _, k := range newlyMarked {
		k.marked, k.owned = true, true
	}
	for _, k := range keys {
		k.written = k.written || len(k.source.writes) > 0
	}
	return im.target.send(ctx, writes...)
}

func requestDelete(name string) request { return request{args: []any{"DEL", name}} }

func (im *importer) deleteKeys(ctx context.Context, keys []*key) error {
	requests := make([]request, len(keys))
	for i, k := range keys {
		requests[i] = requestDelete(k.name)
	}
	return im.target.send(ctx, requests...)
}

// updateUnfinished applies SADD or SREM to unfinishedSet.
func (im *importer) updateUnfinished(ctx context.Context, command string, keys []*key) error {
	if len(keys) == 0 || im.ownsTarget {
		return nil
	}
	args := []any{command, unfinishedSet}
	for _, k := range keys {
		args = append(args, k.name)
	}
	return im.target.send(ctx, request{args: args})
}

func selectKeys(keys []*key, want func(*key) bool) []*key {
	return slices.DeleteFunc(slices.Clone(keys), func(k *key) bool { return !want(k) })
}

func (im *importer) countCopied(keys []*key) {
	im.mu.Lock()
	defer im.mu.Unlock()
	for _, k := range keys {
		switch err := cmp.Or(k.source.err, k.target.err, k.source.lost); {
		case k.source.isGone() && k.target.err == nil:
			im.result.Vanished++
		case err != nil:
			if k.erased && k.source.err != nil {
				err = fmt.Errorf("%w; the key's previous value in the target was deleted", err)
			}
			im.result.Failed++
			im.result.addFailure(k.name, err)
		case !k.written:
			im.result.Already++
		case k.overwrites:
			im.result.Replaced++
			fallthrough
		default:
			im.result.Copied++
		}
	}
}

// verifyBatch compares the keys on both servers.
func (im *importer) verifyBatch(ctx context.Context, keys []*key) error {
	if err := im.compareKeys(ctx, keys); err != nil {
		return err
	}
	im.mu.Lock()
	defer im.mu.Unlock()
	for _, k := range keys {
		reason := errChanged
		if k.target.kind == typeNone {
			reason = errMissing
		}
		switch {
		case k.source.isGone():
		case k.isEqual() && k.source.lost == nil:
			im.result.Verified++
			im.result.addNote(k.source.note, k.name)
		case !isExpiring(k.source.expiry):
			im.result.addDifference(k.name, cmp.Or(k.source.err, k.target.err, k.source.lost, k.checkAddedExpiry(), reason))
		}
	}
	return nil
}

// findMissingInSource returns those of the names that the source lacks.
func (im *importer) findMissingInSource(ctx context.Context, names []string) (missing []string, err error) {
	requests := make([]request, len(names))
	for i, name := range names {
		requests[i] = request{args: []any{"EXISTS", name}, handle: func(reply any) {
			if asInt(reply) == 0 {
				missing = append(missing, name)
			}
		}}
	}
	err = im.retry(ctx, func() error {
		missing = nil
		return im.source.send(ctx, requests...)
	})
	return missing, err
}

// handleExtraKeys reports or deletes keys that only the target has.
func (im *importer) handleExtraKeys(ctx context.Context, names []string) error {
	expiries, requests := make([]int64, len(names)), make([]request, len(names))
	for i, name := range names {
		requests[i] = request{args: []any{"PEXPIRETIME", name}, handle: func(reply any) { expiries[i] = asInt(reply) }}
		if im.DeleteExtra {
			requests[i] = requestDelete(name)
		}
	}
	if err := im.retry(ctx, func() error { return im.target.send(ctx, requests...) }); err != nil {
		return err
	}
	im.mu.Lock()
	defer im.mu.Unlock()
	for i, name := range names {
		switch {
		case expiries[i] == -2 || isExpiring(expiries[i]): // -2 means that the key does not exist
		case im.DeleteExtra:
			im.result.Deleted++
			im.result.addExtraKey(name)
		case im.KeepExtra:
			im.result.OnlyInTarget++
			im.result.addExtraKey(name)
		default:
			im.result.OnlyInTarget++
			im.result.addDifference(name, errExtra)
		}
	}
	return nil
}
