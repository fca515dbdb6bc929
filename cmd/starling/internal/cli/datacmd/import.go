package datacmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/dustin/go-humanize"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/redisimport"
	"github.com/starling-kv/starling/kv"
)

// ImportCmd implements starling import.
type ImportCmd struct {
	base.ClusterFlags
	base.OutputFlags

	Dir      base.RawText  `arg:"" name:"source" help:"A file (CSV, JSON or an export), - for standard input, a directory, or a Redis URL."`
	Bucket   string        `help:"Target bucket. Default: the exported bucket, or the name of the file or directory."`
	Keep     bool          `help:"Never replace an existing value."`
	Parallel int           `default:"32" help:"Number of files to process concurrently."`
	N        int           `placeholder:"N" help:"Replication factor."`
	W        string        `placeholder:"W" help:"Write quorum: a number, one, quorum, all, each_quorum or local_quorum."`
	Sync     *bool         `negatable:"" help:"Wait for fsync before acknowledging. --no-sync does not wait."`
	Timeout  time.Duration `placeholder:"TIME" help:"Time limit for each attempt."`

	NonAtomic bool `help:"Also write keys that need several steps, between which clients see a part of them."`

	Rows  rowImportFlags   `embed:"" group:"from-rows"`
	Redis redisImportFlags `embed:"" group:"from-redis"`
}

// Help returns the long description that --help prints for the command.
func (*ImportCmd) Help() string {
	return `With --key-field, each row of CSV, JSON Lines or a JSON array becomes a key. Without it, the file
must come from starling export. Either may be gzipped. The import replaces keys of the same
names, leaves other keys unchanged, and is safe to repeat.

For a directory, every regular file is stored with its relative path as the key and a content
type guessed from its name. Symbolic links are skipped. So are files that are already stored
with the same content, which lets a second run resume an interrupted import. Failed requests
are retried on another node.

If you import two directories into one bucket, files with the same path overwrite each other.
Each value records its source directory, so the import can report how many values from other
sources it replaced. With --keep, it replaces none.

Examples:
  starling import users.csv --key-field id
  starling import carts.jsonl --bucket carts-copy
  starling import ./site
  starling import "$(go env GOROOT)/src" --bucket go --n 3 --w all` + redisImportHelp
}

// importAttempts is how often storing a file is attempted. The retries must outlast the few seconds that a
// cluster needs to detect a dead node.
const importAttempts = 12

// ImportResult is the JSON output of import.
type ImportResult struct {
	Bucket   string `json:"bucket"`
	Files    int    `json:"files"`
	Bytes    int64  `json:"bytes"`
	Stored   int    `json:"stored"`
	Already  int    `json:"already_stored"`
	Failed   int    `json:"failed"`
	Retried  int    `json:"retried_attempts"`
	Replaced int    `json:"replaced"` // number of files that overwrote a different value
	// ReplacedOthers counts the overwritten values that did not come from an earlier import of this
	// directory.
	ReplacedOthers int `json:"replaced_others"`
	// number of existing values that differ from their file but were left in place because of --keep
	Kept           int              `json:"kept"`
	LeftOut        []unreadablePath `json:"left_out,omitempty"`
	Symlinks       int              `json:"skipped_symlinks"`
	Special        int              `json:"skipped_special_files"`
	Seconds        float64          `json:"seconds"`
	FilesPerSecond float64          `json:"files_per_second"`
	Failures       []base.Failure   `json:"failures,omitempty"`
}

// importer holds the state of a running import.
type importer struct {
	tree     *fileTree
	client   *client.Client
	keep     bool
	origin   string // identifies the source directory; see originMark
	write    client.Write
	read     client.Read
	progress *base.Progress

	mu     sync.Mutex
	result ImportResult
}

// Run imports the source.
func (c *ImportCmd) Run(ctx context.Context, env *base.Env) error {
	if c.Rows.isGiven() && !isFile(string(c.Dir)) {
		return base.Usagef("the source does not exist or is not a file: with --key-field, give a CSV or JSON file, or - for standard input")
	}
	if c.NonAtomic && !isFile(string(c.Dir)) {
		return base.Usagef("--non-atomic applies only to an export, CSV or JSON: give such a file, or remove the flag")
	}
	if redisimport.IsURL(string(c.Dir)) || c.Redis != (redisImportFlags{}) {
		return c.importRedis(ctx, env, string(c.Dir))
	}
	if c.Parallel < 1 {
		return base.Usagef("--parallel %d: use 1 or more", c.Parallel)
	}
	if isFile(string(c.Dir)) {
		return c.importOneFile(ctx, env)
	}
	t, err := scanDirectory(ctx, string(c.Dir), c.Bucket)
	if err != nil {
		return err
	}
	write, err := writeFlags{requestFlags: requestFlags{N: c.N, Timeout: c.Timeout}, W: c.W, Sync: c.Sync}.writeOptions()
	if err != nil {
		return err
	}
	progress := base.NewProgress(env, "stored", "files", len(t.files))
	im := &importer{
		tree: t, keep: c.Keep, origin: originMark(t.root), write: write, read: client.Read{N: c.N, Timeout: c.Timeout}, progress: progress,
	}
	c.Attempts = cmp.Or(c.Attempts, importAttempts)
	im.client, err = c.NewClient(ctx, im.countRetry)
	if err != nil {
		return err
	}
	defer im.client.Close()
	defer base.UpdateCredentials(ctx, im.client)()
	began := env.Now()
	t.forEachFile(ctx, c.Parallel, func(f regularFile) { im.importFile(ctx, f) })
	im.progress.Close()
	result := im.buildResult(env.Now().Sub(began))
	if err := c.Print(env.Stdout, result, func(p *base.Page) { printImportResult(p, result) }); err != nil {
		return err
	}
	return cmp.Or(result.exitError(ctx), t.checkComplete())
}

func (im *importer) countRetry(error) {
	im.mu.Lock()
	defer im.mu.Unlock()
	im.result.Retried++
}

// metaOrigin is the metadata field that records which directory a value was imported from.
const metaOrigin = "imported-from"

// originMark returns a hash of the host name and the directory's path. It distinguishes directories, even
// across machines, without revealing them to readers of the value.
func originMark(root string) string {
	host, err := os.Hostname()
	if err != nil {
		host = "" // fall back to hashing only the path
	}
	return fmt.Sprintf("%016x", xxhash.Sum64String(host+"\x00"+root))
}

// fileOutcome is the result of importing one file.
type fileOutcome int

const (
	alreadyStored fileOutcome = iota // the key already held the same content
	keptExisting                     // the key held a different value, which was kept
	storedNew                        // the key held no value
	replacedOwn                      // the file replaced a value from an earlier import of this directory
	replacedOther                    // the file replaced a value that was not imported from this directory
)

// importFile stores one file unless it is already stored, and counts the outcome.
func (im *importer) importFile(ctx context.Context, f regularFile) {
	data, err := im.tree.readFile(f)
	var done fileOutcome
	if err == nil {
		done, err = im.putIfChanged(ctx, f, data)
	}
	if err != nil && ctx.Err() != nil {
		return // an interruption does not count as a failure
	}
	im.countOutcome(f, done, err)
	im.progress.AddOne(len(data))
}

func (im *importer) countOutcome(f regularFile, done fileOutcome, err error) {
	im.mu.Lock()
	defer im.mu.Unlock()
	r := &im.result
	if err != nil {
		r.Failures = append(r.Failures, base.Failure{Key: im.tree.keyFor(f).String(), Error: errorWithoutKey(err)})
		return
	}
	switch done {
	case alreadyStored:
		r.Already++
	case keptExisting:
		r.Kept++
	case storedNew:
		r.Stored++
	case replacedOwn:
		r.Stored, r.Replaced = r.Stored+1, r.Replaced+1
	case replacedOther:
		r.Stored, r.Replaced, r.ReplacedOthers = r.Stored+1, r.Replaced+1, r.ReplacedOthers+1
	}
}

// putIfChanged stores data unless the key already holds the same content, or holds a value that --keep
// protects.
func (im *importer) putIfChanged(ctx context.Context, f regularFile, data []byte) (fileOutcome, error) {
	key, write, done := im.tree.keyFor(f), im.write, storedNew
	old, err := im.client.Head(ctx, key, im.read)
	switch {
	case client.IsNotFound(err):
		write.Context, write.Blind = client.ContextOf(err), true
	case err != nil:
		return done, err
	default:
		write.Context, done = old.Context, im.classifyExisting(old, data)
	}
	if done == alreadyStored || done == keptExisting {
		return done, nil
	}
	v := client.Value{Data: data, ContentType: guessContentType(f.path, data), Meta: map[string]string{metaOrigin: im.origin}}
	if im.keep {
		return im.putIfAbsent(ctx, key, v)
	}
	_, err = im.client.Put(ctx, key, v, write)
	return done, err
}

// putIfAbsent stores v unless another client has written the key since it was checked. Unlike an exclusive write, an update
// works in every bucket.
func (im *importer) putIfAbsent(ctx context.Context, key kv.Key, v client.Value) (fileOutcome, error) {
	errExists := errors.New("the key has a value")
	_, err := im.client.Update(ctx, key, func(o client.Object) (client.Value, error) {
		if len(o.Siblings) > 0 {
			return v, errExists
		}
		return v, nil
	}, im.write)
	if errors.Is(err, errExists) {
		return keptExisting, nil
	}
	return storedNew, err
}

// classifyExisting decides whether a file whose key already holds a value counts as already stored, kept or
// replaced.
func (im *importer) classifyExisting(old client.Summary, data []byte) fileOutcome {
	switch {
	case old.Siblings == 1 && old.Length == int64(len(data)) && old.Checksum == formatChecksum(data):
		return alreadyStored
	case im.keep:
		return keptExisting
	case old.Meta[metaOrigin] == im.origin:
		return replacedOwn
	}
	return replacedOther
}

// errorWithoutKey returns the message of a client error without the key, for output that already shows the
// key.
func errorWithoutKey(err error) string {
	e, ok := errors.AsType[*client.Error](err)
	switch {
	case !ok:
		return err.Error()
	case e.Attempts > 1:
		return fmt.Sprintf("%v; after %d attempts, the last at %s", e.Err, e.Attempts, e.Endpoint)
	}
	return e.Err.Error()
}

func (im *importer) buildResult(took time.Duration) ImportResult {
	r := &im.result
	r.Bucket, r.Files, r.Bytes = im.tree.bucket, len(im.tree.files), im.tree.bytes
	r.Symlinks, r.Special, r.LeftOut, r.Failed = im.tree.symlinks, im.tree.special, im.tree.unreadable, len(r.Failures)
	r.Seconds = took.Seconds()
	r.FilesPerSecond = float64(r.Stored+r.Already+r.Kept) / max(r.Seconds, 1e-9)
	slices.SortFunc(r.Failures, func(a, b base.Failure) int { return cmp.Compare(a.Key, b.Key) })
	return *r
}

func (r ImportResult) exitError(ctx context.Context) error {
	switch {
	case ctx.Err() != nil:
		return fmt.Errorf("interrupted after %d of %d files: run the same command again to resume", r.Stored+r.Already+r.Kept+r.Failed, r.Files)
	case r.Failed > 0:
		return errors.New("some files could not be stored: correct the listed failures before you run the command again")
	}
	return nil
}

func printImportResult(p *base.Page, r ImportResult) {
	p.AddRow("bucket", r.Bucket)
	p.AddRow("files", humanize.Comma(int64(r.Files)))
	p.AddRow("bytes", humanize.Comma(r.Bytes))
	p.AddRow("stored", humanize.Comma(int64(r.Stored)))
	p.AddRow("already stored", humanize.Comma(int64(r.Already)))
	for _, few := range []struct {
		what  string
		count int
	}{{"replaced", r.Replaced}, {"replaced from elsewhere", r.ReplacedOthers}, {"kept", r.Kept}, {"unreadable", len(r.LeftOut)}} {
		if few.count > 0 {
			p.AddRow(few.what, humanize.Comma(int64(few.count)))
		}
	}
	p.AddRow("failed", humanize.Comma(int64(r.Failed)))
	p.AddRow("attempts retried", humanize.Comma(int64(r.Retried)))
	p.AddRow("symbolic links skipped", humanize.Comma(int64(r.Symlinks)))
	if r.Special > 0 {
		p.AddRow("special files skipped", humanize.Comma(int64(r.Special)))
	}
	p.AddRow("seconds", fmt.Sprintf("%.1f", r.Seconds))
	p.AddRow("files per second", humanize.Comma(int64(r.FilesPerSecond)))
	if r.ReplacedOthers > 0 {
		p.Linef("%s of the replaced values did not come from this directory: use --keep to protect such values, or another --bucket",
			humanize.Comma(int64(r.ReplacedOthers)))
	}
	printUnreadable(p, r.LeftOut)
	base.PrintFailures(p, r.Failures)
}

func printUnreadable(p *base.Page, all []unreadablePath) {
	for i, l := range all {
		if i == base.MaxListed {
			p.Linef("and %d more unreadable paths", len(all)-base.MaxListed)
			return
		}
		p.Linef("unreadable: %s: %s", l.Path, l.Error)
	}
}
