package redisimport

import (
	"cmp"
	"context"
	"errors"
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
	errChanged = errors.New("the copy differs, probably because the key changed during the import: " +
		"stop the writers, and run the import again with --replace")
	errDeleted = errors.New("the key was deleted in the source during the import: delete it in the target too")
)

// A key is one key of a batch. It outlives the attempts to copy or verify the batch.
type key struct {
	name       string
	size       int64 // estimated bytes in the source
	owned      bool  // an import wrote the key's contents in the target, so they may be deleted
	marked     bool  // the key may be listed in unfinishedSet
	written    bool  // this run has sent writes for the key
	overwrites bool  // the target had other contents before this run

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
func (im *importer) describeKeys(ctx context.Context, keys []*key) error {
	sourceRequests, targetRequests := make([]request, 0, 2*len(keys)), make([]request, 0, len(keys))
	var expiryRequests []request
	for _, k := range keys {
		k.source, k.target = &reader{name: k.name, legacy: im.source.legacy}, &reader{name: k.name, legacy: im.source.legacy}
		sourceRequests = append(sourceRequests, k.source.requestType(), k.source.requestExpiry(im.source))
		targetRequests = append(targetRequests, k.target.requestType())
	}
	if err := cmp.Or(im.source.send(ctx, sourceRequests...), im.target.send(ctx, targetRequests...)); err != nil {
		return err
	}
	for _, k := range keys {
		if k.target.kind != typeNone {
			expiryRequests = append(expiryRequests, k.target.requestExpiry(im.target))
		}
	}
	return im.target.send(ctx, expiryRequests...)
}

// readChecksums reads the keys from both servers.
func (im *importer) readChecksums(ctx context.Context, keys []*key) error {
	sources, targets := make([]*reader, 0, len(keys)), make([]*reader, 0, len(keys))
	for _, k := range keys {
		k.source.start(k.size)
		sources = append(sources, k.source)
		if k.target.kind == k.source.kind {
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

// isEqual reports whether both servers have the same contents and expiry, according to readChecksums.
func (k *key) isEqual() bool {
	source, target := k.source.keyState, k.target.keyState
	if k.source.legacy && max(source.expiry-target.expiry, target.expiry-source.expiry) < clockTolerance.Milliseconds() {
		target.expiry = source.expiry // the source's expiry was computed from a TTL
	}
	return source == target && k.source.err == nil && k.target.err == nil
}

// isExpiring reports whether one server may already have removed a key with this expiry while the other has not.
func isExpiring(expiry int64) bool {
	return expiry > 0 && expiry < time.Now().Add(clockTolerance).UnixMilli()
}

// copyBatch makes one attempt to copy the keys. It counts them only if it succeeds, and is safe to repeat.
func (im *importer) copyBatch(ctx context.Context, keys []*key) error {
	if err := im.describeKeys(ctx, keys); err != nil {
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
	if err := im.deleteKeys(ctx, selectKeys(keys, func(k *key) bool { return k.target.kind != typeNone })); err != nil {
		return err
	}
	readers := make([]*reader, len(keys))
	for i, k := range keys {
		k.source = &reader{name: k.name, legacy: k.source.legacy, keyState: keyState{kind: k.source.kind, expiry: k.source.expiry}}
		k.source.start(k.size)
		readers[i] = k.source
	}
	if err := readPages(ctx, im.source, readers, func() error { return im.writePages(ctx, keys) }); err != nil {
		return err
	}
	return im.deleteKeys(ctx, selectKeys(keys, func(k *key) bool { return k.marked && k.source.err != nil }))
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

func (im *importer) deleteKeys(ctx context.Context, keys []*key) error {
	requests := make([]request, len(keys))
	for i, k := range keys {
		requests[i].args = []any{"DEL", k.name}
	}
	return im.target.send(ctx, requests...)
}

// updateUnfinished applies SADD or SREM to unfinishedSet.
func (im *importer) updateUnfinished(ctx context.Context, command string, keys []*key) error {
	if len(keys) == 0 {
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
	if err := im.describeKeys(ctx, keys); err != nil {
		return err
	}
	if err := im.readChecksums(ctx, keys); err != nil {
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
		case k.isEqual():
			im.result.Verified++
		case !isExpiring(k.source.expiry):
			im.result.Different++
			im.result.addFailure(k.name, cmp.Or(k.source.err, k.target.err, reason))
		}
	}
	return nil
}

// findExtraKeys counts those of the target's keys that the source lacks.
func (im *importer) findExtraKeys(ctx context.Context, names []string) error {
	var extra []string
	var expiryRequests []request
	existsRequests := make([]request, 0, len(names))
	for _, name := range names {
		checkExpiry := request{args: []any{"PEXPIRETIME", name}, handle: func(reply any) {
			if expiry := asInt(reply); expiry != -2 && !isExpiring(expiry) { // -2 means that the key does not exist
				extra = append(extra, name)
			}
		}}
		existsRequests = append(existsRequests, request{args: []any{"EXISTS", name}, reject: func(error) {}, handle: func(reply any) {
			if asInt(reply) == 0 {
				expiryRequests = append(expiryRequests, checkExpiry)
			}
		}})
	}
	if err := im.source.send(ctx, existsRequests...); err != nil {
		return err
	}
	if err := im.target.send(ctx, expiryRequests...); err != nil {
		return err
	}
	im.mu.Lock()
	defer im.mu.Unlock()
	im.result.OnlyInTarget += len(extra)
	if im.targetWasEmpty {
		im.result.Different += len(extra)
		for _, name := range extra {
			im.result.addFailure(name, errDeleted)
		}
	}
	return nil
}
