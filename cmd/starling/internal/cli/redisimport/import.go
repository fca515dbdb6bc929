package redisimport

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/redis/proto"
)

// Config describes an import.
type Config struct {
	Source, Target Address
	Replace        bool // overwrite keys that the target has with other contents
	Connections    int  // number of concurrent pipelines to each server
	Attempts       int  // maximum attempts per batch of keys
	DeleteExtra    bool // delete the keys that only the target has
	KeepExtra      bool // accept the keys that only the target has

	// Match is a glob pattern. If it is not empty, all other keys are ignored, in the source and in the target.
	Match string
	// Cutover, if not nil, makes the import follow the source. A signal means that the writers have stopped.
	Cutover <-chan os.Signal
}

// includesKey reports whether the import covers the key.
func (c *Config) includesKey(name string) bool {
	return name != unfinishedSet && (c.Match == "" || proto.Match([]byte(c.Match), []byte(name)))
}

// Result is the outcome of an import, and its JSON output. A key that SCAN returns twice is counted twice. An
// import that follows the source also counts a key as verified after each change.
type Result struct {
	Source   string `json:"source"`
	Target   string `json:"target"`
	Copied   int    `json:"copied"`
	Replaced int    `json:"replaced"` // copied keys that overwrote other contents
	Already  int    `json:"already_stored"`
	Vanished int    `json:"vanished"` // keys that expired or were deleted before they could be read
	Failed   int    `json:"failed"`   // keys that could not be copied completely
	Verified int    `json:"verified"`
	// Different counts the keys that failed the verification, including those that could not be copied.
	Different    int `json:"different"`
	OnlyInTarget int `json:"only_in_target"`
	Deleted      int `json:"deleted"` // keys that were deleted in the target, because the source lacks them
	Updated      int `json:"updated"` // how often a changed key was written while following the source
	// ExtraKeys names at most maxFailures of the keys that DeleteExtra deleted or KeepExtra accepted.
	ExtraKeys []string `json:"extra_keys,omitempty"`
	// ExpiringFields counts the hashes that lost the expiries of their fields, a feature of Redis 7.4.
	ExpiringFields int            `json:"hashes_with_expiring_fields"`
	Retried        int            `json:"retried_attempts"`
	Seconds        float64        `json:"seconds"`
	Notes          []string       `json:"notes,omitempty"`
	Failures       []base.Failure `json:"failures,omitempty"` // at most maxFailures
}

// maxFailures and maxNameBytes bound the memory for failures.
const (
	maxFailures  = 1000
	maxNameBytes = 1024
)

// addFailure lists a key with the first reason for its failure.
func (r *Result) addFailure(name string, err error) {
	if len(r.Failures) == maxFailures {
		return
	}
	name = formatName(name)
	if !slices.ContainsFunc(r.Failures, func(f base.Failure) bool { return f.Key == name }) {
		r.Failures = append(r.Failures, base.Failure{Key: name, Error: strings.Map(replaceControl, err.Error())})
	}
}

// addDifference records a key that failed the verification.
func (r *Result) addDifference(name string, err error) {
	r.Different++
	if errors.Is(err, errFieldExpiry) {
		r.ExpiringFields++
	}
	r.addFailure(name, err)
}

func (r *Result) addExtraKey(name string) {
	if len(r.ExtraKeys) < maxFailures {
		r.ExtraKeys = append(r.ExtraKeys, formatName(name))
	}
}

// addNote lists a note once, with the first key that it applies to. It ignores an empty note.
func (r *Result) addNote(note, name string) {
	if note != "" && !slices.ContainsFunc(r.Notes, func(listed string) bool { return strings.HasPrefix(listed, note) }) {
		r.Notes = append(r.Notes, note+", for example in the key "+formatName(name))
	}
}

// addSourceNotes lists those notes on the source that are not yet listed.
func (r *Result) addSourceNotes(state sourceState) {
	for _, note := range state.listNotes() {
		if !slices.Contains(r.Notes, note) {
			r.Notes = append(r.Notes, note)
		}
	}
}

func formatName(name string) string {
	if len(name) > maxNameBytes {
		name = name[:maxNameBytes] + "..."
	}
	return base.Printable(name)
}

// replaceControl makes an error reply, which may quote a key, safe to print on a terminal.
func replaceControl(c rune) rune {
	if strconv.IsPrint(c) {
		return c
	}
	return '?'
}

// importer holds the state of a running import.
type importer struct {
	Config

	env            *base.Env
	reportWait     func(reason string)
	source         *source
	target         *server
	maxValue       int             // the target's limit on the bytes of one value
	unfinished     map[string]bool // the members of unfinishedSet when the import began
	targetWasEmpty bool
	ownsTarget     bool // any key may be rewritten, so unfinishedSet is not needed
	hasLateWrites  bool // imported keys were written in the source during the verification

	mu     sync.Mutex
	result Result
}

// Run copies and verifies the database. It returns an error if anything was not copied. The result is nil if the
// import could not begin.
func Run(ctx context.Context, env *base.Env, cfg Config) (*Result, error) {
	im := &importer{
		Config: cfg, source: newSource(cfg.Source, cfg.Connections), target: newServer(cfg.Target, cfg.Connections),
		env: env, reportWait: base.NewWaitReporter(env),
		result: Result{Source: cfg.Source.String(), Target: cfg.Target.String()},
	}
	im.target.pool.noCluster = true
	// Closing the clients also interrupts the commands that wait for a reply.
	closeClients := func() { im.source.close(); im.target.pool.close() }
	defer closeClients()
	defer context.AfterFunc(ctx, closeClients)()
	began := env.Now()
	state, err := im.source.inspect(ctx)
	if err != nil {
		return nil, markNoResponse(err)
	}
	im.result.addSourceNotes(state)
	if err := im.inspectTarget(ctx); err != nil {
		return nil, markNoResponse(err)
	}
	if err := im.checkStart(ctx, state); err != nil {
		return nil, err
	}
	resume := "run the same command again to resume"
	if im.Cutover == nil {
		err = im.copyAndVerify(ctx, state)
	} else {
		resume = "to resume, run the command again with --replace and --delete-extra"
		err = newFollower(im, state).run(ctx)
	}
	r := &im.result
	r.Seconds = env.Now().Sub(began).Seconds()
	switch {
	case ctx.Err() != nil:
		err = errors.New("interrupted: " + resume)
	case err != nil:
		err = fmt.Errorf("%w: %s", err, resume)
	case r.Failed+r.Different > 0:
		err = errors.New("the target differs from the source: see the reasons in the output")
	case im.hasLateWrites:
		err = errors.New("the source accepted writes during the verification, which the copy may lack: " + lateWritesRemedy)
	}
	return r, err
}

// checkStart refuses an import that could not finish, or that would probably destroy data by mistake.
func (im *importer) checkStart(ctx context.Context, state sourceState) error {
	switch {
	case im.DeleteExtra && !im.targetWasEmpty && !slices.Contains(state.databases, im.Source.Database):
		return base.Usagef("%s is empty, so --delete-extra would delete every key: check the URL, or empty the target with FLUSHDB", im.Source)
	case im.Cutover == nil:
		return nil
	case !im.targetWasEmpty && (!im.Replace || !im.DeleteExtra):
		return base.Usagef("%s has keys, which --follow would overwrite or delete: "+
			"choose an empty database, or allow that with --replace and --delete-extra", im.Target)
	}
	if err := state.checkFollowable(state); err != nil {
		return err
	}
	feed, err := openFeed(ctx, im.source.primaries, &im.Config)
	if err == nil {
		feed.close()
	}
	return err
}

// inspectTarget checks that the target is a Starling node, and finds the keys that an earlier run left unfinished.
func (im *importer) inspectTarget(ctx context.Context) error {
	info, err := im.target.fetchInfo(ctx, "server")
	switch {
	case err != nil:
		return fmt.Errorf("%w: give a node's Redis port (see starling serve --redis) with --to, "+
			"and if needed, a token with --token-file and the cluster's CA with --ca", err)
	case info["starling_version"] == "":
		return base.Usagef("%s is not a Starling node: give a node's Redis port with --to", im.Target)
	}
	im.unfinished = make(map[string]bool)
	if err := im.retry(ctx, func() error {
		return im.target.send(ctx,
			request{args: []any{"CONFIG", "GET", "proto-max-bulk-len"}, handle: func(reply any) {
				im.maxValue, _ = strconv.Atoi(asText(elementAt(reply, 1))) // every node replies with a number
			}},
			request{args: []any{"SMEMBERS", unfinishedSet}, handle: func(reply any) {
				for _, name := range asArray(reply) {
					im.unfinished[asText(name)] = im.includesKey(asText(name))
				}
			}})
	}); err != nil {
		return err
	}
	for cursor := "0"; ; {
		var names []string
		names, cursor, err = im.fetchNames(ctx, im.target, cursor, scanCount)
		if im.targetWasEmpty = len(names) == 0; err != nil || cursor == "0" || !im.targetWasEmpty {
			return err
		}
	}
}

// markNoResponse gives a transient error the exit code for an unreachable server.
func markNoResponse(err error) error {
	if _, ok := errors.AsType[transientError](err); ok {
		return base.WithExitCode(base.ExitNoResponse, err)
	}
	return err
}

func (im *importer) copyAndVerify(ctx context.Context, initial sourceState) error {
	if err := im.scanKeys(ctx, im.source.primaries, "copying", im.inParallel(im.inBatches(im.copyBatch))); err != nil {
		return err
	}
	if err := im.retry(ctx, func() error { return im.removeUnfinished(ctx) }); err != nil {
		return err
	}
	copied, err := im.confirmSource(ctx, initial)
	if err != nil {
		return err
	}
	if err := im.scanKeys(ctx, im.source.primaries, "verifying", im.inParallel(im.inBatches(im.verifyBatch))); err != nil {
		return err
	}
	err = im.scanKeys(ctx, []*server{im.target}, "checking for deletions", func(ctx context.Context, names []string) error {
		extra, err := im.findMissingInSource(ctx, names)
		if err != nil {
			return err
		}
		if _, err := im.confirmSource(ctx, initial); err != nil { // a source that has restarted empty must not empty the target
			return err
		}
		return im.handleExtraKeys(ctx, extra)
	})
	if err != nil {
		return err
	}
	final, err := im.ruleOutFailover(ctx, func(ctx context.Context) (sourceState, error) { return im.confirmSource(ctx, initial) })
	if err != nil {
		return err
	}
	im.result.addSourceNotes(final)
	if hasNewElement(final.writeCounts, copied.writeCounts) {
		im.reportLateWrites(&final)
	}
	return nil
}

const lateWritesRemedy = "use --follow, or stop the writers and repeat the import with --replace and --delete-extra"

// reportLateWrites handles writes to the source during the verification. The source counts the writes to all its keys together, so
// they fail the import only if it covers all those keys.
func (im *importer) reportLateWrites(state *sourceState) {
	hasOtherDatabase := slices.ContainsFunc(state.databases, func(number int) bool { return number != state.database })
	if im.hasLateWrites = !hasOtherDatabase && im.Match == ""; !im.hasLateWrites {
		im.result.Notes = append(im.result.Notes, "the source accepted writes during the verification, which the copy may lack "+
			"if they were to the imported keys: "+lateWritesRemedy)
	}
}

// confirmSource returns an error if the source has changed in a way that can make a scan miss keys.
func (im *importer) confirmSource(ctx context.Context, initial sourceState) (state sourceState, err error) {
	err = im.retry(ctx, func() (err error) {
		if state, err = im.source.inspect(ctx); err == nil && !state.hasSameLayout(initial) {
			return errLayoutChanged
		}
		return err
	})
	return state, err
}

// removeUnfinished deletes the partial copies that an earlier run left of keys that the source no longer has.
func (im *importer) removeUnfinished(ctx context.Context) error {
	names, err := im.target.call(ctx, "SMEMBERS", unfinishedSet)
	if err != nil {
		return err
	}
	var keys []*key
	for _, name := range asArray(names) {
		if im.unfinished[asText(name)] {
			keys = append(keys, &key{name: asText(name)})
		}
	}
	if err := im.deleteKeys(ctx, keys); err != nil {
		return err
	}
	return im.updateUnfinished(ctx, "SREM", keys)
}

// A pageFunc processes a part of the keys that one SCAN returned.
type pageFunc func(ctx context.Context, names []string) error

// inBatches returns a pageFunc that passes the keys to process in batches of a bounded size, with retries.
func (im *importer) inBatches(process func(context.Context, []*key) error) pageFunc {
	return func(ctx context.Context, names []string) error {
		batches, err := im.splitBySize(ctx, names)
		for i := 0; i < len(batches) && err == nil; i++ {
			err = im.retry(ctx, func() error { return process(ctx, batches[i]) })
		}
		return err
	}
}

// inParallel returns a pageFunc that divides the keys among concurrent calls of process.
func (im *importer) inParallel(process pageFunc) pageFunc {
	return func(ctx context.Context, names []string) error {
		group, groupCtx := errgroup.WithContext(ctx)
		for part := range slices.Chunk(names, len(names)/im.Connections+1) {
			group.Go(func() error { return process(groupCtx, part) })
		}
		return group.Wait()
	}
}

// scanCount is the number of keys to request with one SCAN. It occupies Redis for a few milliseconds.
const scanCount = 4000

// scanKeys passes the keys of the servers to process. It finishes one page before it starts the next, so a key that
// SCAN returns twice is never processed twice at the same time.
func (im *importer) scanKeys(ctx context.Context, servers []*server, label string, process pageFunc) error {
	progress := base.NewProgress(im.env, label, "keys", -1)
	defer progress.Close()
	for cursor := "0"; len(servers) > 0; {
		names, next, err := im.fetchNames(ctx, servers[0], cursor, scanCount)
		if err != nil {
			return err
		}
		if err := process(ctx, names); err != nil {
			return err
		}
		progress.Add(len(names))
		if cursor = next; cursor == "0" {
			servers = servers[1:]
		}
	}
	return nil
}

// fetchNames returns the distinct keys of one page of a scan, and the next cursor.
func (im *importer) fetchNames(ctx context.Context, s *server, cursor string, count int) (names []string, next string, err error) {
	var reply any
	err = im.retry(ctx, func() (err error) {
		reply, err = s.call(ctx, "SCAN", cursor, "COUNT", count, "MATCH", cmp.Or(im.Match, "*"))
		return err
	})
	for _, name := range asArray(elementAt(reply, 1)) {
		if im.includesKey(asText(name)) {
			names = append(names, asText(name))
		}
	}
	slices.Sort(names)
	return slices.Compact(names), asText(elementAt(reply, 0)), err
}

// retry repeats attempt, with growing pauses, while it fails with a transient error.
func (im *importer) retry(ctx context.Context, attempt func() error) error {
	backoff := deadline.Backoff{Initial: 50 * time.Millisecond, Max: 3 * time.Second}
	for n := 1; ; n++ {
		err := attempt()
		if _, transient := errors.AsType[transientError](err); !transient || n >= im.Attempts {
			return err
		}
		if err := deadline.Sleep(ctx, backoff.Delay(n)); err != nil {
			return err
		}
		im.reportWait("retrying: " + strings.Map(replaceControl, err.Error()))
		im.mu.Lock()
		im.result.Retried++
		im.mu.Unlock()
	}
}
