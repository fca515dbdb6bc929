package redisimport

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/deadline"
)

// Config describes an import.
type Config struct {
	Source, Target Address
	Replace        bool // overwrite keys that the target has with other contents
	Connections    int  // number of concurrent pipelines to each server
	Attempts       int  // maximum attempts per batch of keys
}

// Result is the outcome of an import, and its JSON output. A key that SCAN returns twice is counted twice.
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
	if len(name) > maxNameBytes {
		name = name[:maxNameBytes] + "..."
	}
	name = base.Printable(name)
	if !slices.ContainsFunc(r.Failures, func(f base.Failure) bool { return f.Key == name }) {
		r.Failures = append(r.Failures, base.Failure{Key: name, Error: strings.Map(replaceControl, err.Error())})
	}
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

	source, target *server
	unfinished     map[string]bool // the members of unfinishedSet when the import began
	targetWasEmpty bool

	mu     sync.Mutex
	result Result
}

// Run copies and verifies the database. It returns an error if anything was not copied. The result is nil if the
// import could not begin.
func Run(ctx context.Context, env *base.Env, cfg Config) (*Result, error) {
	im := &importer{
		Config: cfg, source: newServer(cfg.Source, cfg.Connections), target: newServer(cfg.Target, cfg.Connections),
		result: Result{Source: cfg.Source.String(), Target: cfg.Target.String()},
	}
	// Closing the clients also interrupts the commands that wait for a reply.
	closeClients := func() { im.source.pool.close(); im.target.pool.close() }
	defer closeClients()
	defer context.AfterFunc(ctx, closeClients)()
	began := env.Now()
	if err := im.inspectSource(ctx); err != nil {
		return nil, err
	}
	if err := im.inspectTarget(ctx); err != nil {
		return nil, err
	}
	err := im.copyAndVerify(ctx, env)
	r := &im.result
	r.Seconds = env.Now().Sub(began).Seconds()
	switch {
	case ctx.Err() != nil:
		err = errors.New("interrupted: run the same command again to resume")
	case err != nil:
		err = fmt.Errorf("%w: run the same command again to resume", err)
	case r.Failed+r.Different+r.ExpiringFields > 0:
		err = errors.New("the copy is incomplete: see the reasons in the output")
	}
	return r, err
}

var (
	databaseField = regexp.MustCompile(`^db(\d+)$`)
	expiringField = regexp.MustCompile(`subexpiry=(\d+)`)
)

// inspectSource checks that the source can be copied, and notes the data that the import leaves behind.
func (im *importer) inspectSource(ctx context.Context) error {
	info, err := im.source.fetchInfo(ctx)
	switch {
	case err != nil:
		return explainConnectError(err, "check the source's URL; give its password in REDISCLI_AUTH or with --source-password-file, "+
			"and a private CA with --source-ca")
	case info["cluster_enabled"] == "1" || info["redis_mode"] == "sentinel":
		return fmt.Errorf("%s belongs to a Redis Cluster or is a Sentinel: only a standalone server or its replica can be imported", im.Source)
	}
	im.source.legacy = info["redis_version"] < "7" && strings.Index(info["redis_version"], ".") == 1
	for _, field := range slices.Sorted(maps.Keys(info)) {
		database, expiring := databaseField.FindStringSubmatch(field), expiringField.FindStringSubmatch(info[field])
		switch {
		case database == nil:
		case database[1] != strconv.Itoa(im.Source.Database):
			im.result.Notes = append(im.result.Notes, fmt.Sprintf("database %s of the source also has keys: import it separately", database[1]))
		case expiring != nil && expiring[1] != "0":
			im.result.ExpiringFields, _ = strconv.Atoi(expiring[1]) // the pattern matches only digits
			im.result.Notes = append(im.result.Notes, "hash fields do not expire in Starling; hashes that lose such expiries: "+expiring[1])
		}
	}
	return nil
}

// inspectTarget checks that the target is a Starling node, and finds the keys that an earlier run left unfinished.
func (im *importer) inspectTarget(ctx context.Context) error {
	info, err := im.target.fetchInfo(ctx)
	switch {
	case err != nil:
		return explainConnectError(err, "give a node's Redis port (see starling serve --redis) with --to, "+
			"and if needed, a token with --token-file and the cluster's CA with --ca")
	case info["starling_version"] == "":
		return base.Usagef("%s is not a Starling node: give a node's Redis port with --to", im.Target)
	}
	im.unfinished = make(map[string]bool)
	return im.retry(ctx, func() error {
		return im.target.send(ctx,
			request{args: []any{"RANDOMKEY"}, handle: func(reply any) { im.targetWasEmpty = reply == nil }},
			request{args: []any{"SMEMBERS", unfinishedSet}, handle: func(reply any) {
				for _, name := range asArray(reply) {
					im.unfinished[asText(name)] = true
				}
			}})
	})
}

func explainConnectError(err error, advice string) error {
	err = fmt.Errorf("%w: %s", err, advice)
	if _, ok := errors.AsType[transientError](err); ok {
		return base.WithExitCode(base.ExitNoResponse, err)
	}
	return err
}

func (im *importer) copyAndVerify(ctx context.Context, env *base.Env) error {
	if err := im.scanKeys(ctx, im.source, base.NewProgress(env, "copying", "keys", -1), im.inBatches(im.copyBatch)); err != nil {
		return err
	}
	if err := im.retry(ctx, func() error { return im.removeUnfinished(ctx) }); err != nil {
		return err
	}
	if err := im.scanKeys(ctx, im.source, base.NewProgress(env, "verifying", "keys", -1), im.inBatches(im.verifyBatch)); err != nil {
		return err
	}
	return im.scanKeys(ctx, im.target, base.NewProgress(env, "checking for deletions", "keys", -1),
		func(ctx context.Context, names []string) error {
			return im.retry(ctx, func() error { return im.findExtraKeys(ctx, names) })
		})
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

// scanKeys divides each page of a server's keys among concurrent calls of process. It finishes one page before it
// starts the next, so a key that SCAN returns twice is never processed twice at the same time.
func (im *importer) scanKeys(ctx context.Context, s *server, progress *base.Progress, process pageFunc) error {
	defer progress.Close()
	for cursor := "0"; ; {
		var reply any
		if err := im.retry(ctx, func() (err error) {
			reply, err = s.call(ctx, "SCAN", cursor, "COUNT", pageItems)
			return err
		}); err != nil {
			return err
		}
		var names []string
		for _, name := range asArray(elementAt(reply, 1)) {
			if name != unfinishedSet {
				names = append(names, asText(name))
			}
		}
		slices.Sort(names)
		names = slices.Compact(names)
		group, groupCtx := errgroup.WithContext(ctx)
		for part := range slices.Chunk(names, len(names)/im.Connections+1) {
			group.Go(func() error { return process(groupCtx, part) })
		}
		if err := group.Wait(); err != nil {
			return err
		}
		progress.Add(len(names))
		if cursor = asText(elementAt(reply, 0)); cursor == "0" {
			return nil
		}
	}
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
		im.mu.Lock()
		im.result.Retried++
		im.mu.Unlock()
	}
}
