package transfer

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"strconv"
	"time"

	"github.com/valyala/fasthttp"
	"golang.org/x/sync/semaphore"

	"github.com/starling-kv/starling/coordinator/wholekey"
	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/exportfile"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/data"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

type importParams struct {
	firstLine int // the number of the body's first line in its file, for error messages
	nonAtomic bool
}

var knownImportParams = []parse.Param[importParams]{
	{Name: "line", Set: func(p *importParams, v string) (err error) {
		if p.firstLine, err = strconv.Atoi(v); err != nil || p.firstLine < 1 {
			return httpd.BadRequest("give a line number of 1 or more")
		}
		return nil
	}},
	{Name: schema.ParamNonAtomic, Set: func(p *importParams, v string) (err error) { p.nonAtomic, err = parse.Bool(v); return err }},
}

// numberedLine is a line with its number in the file, and its size there.
type numberedLine struct {
	*exportfile.Line

	number, size int
}

// importer writes the lines of one request to a bucket.
type importer struct {
	*Service

	name   string
	bucket bucket.Entry

	allowsParts bool // see [wholekey.Target.AllowsParts]
}

// serveImport handles POST /import/{bucket}. It writes nothing if any line is invalid.
func (s *Service) serveImport(x *httpd.Exchange) error {
	name, err := parse.Bucket(x.Path)
	if err != nil {
		return err
	}
	params, err := parse.Query(x.Query, knownImportParams)
	if err != nil {
		return err
	}
	if x.ContentLength() > exportfile.MaxLineBytes {
		return httpd.TooLarge(fmt.Sprintf("the body is larger than %d MiB: send several requests", exportfile.MaxLineBytes>>20))
	}
	body, err := x.ReadBody(exportfile.MaxLineBytes)
	if err != nil {
		return err
	}
	count := countLines(body)
	if count > schema.MaxImportLines {
		return httpd.TooLarge(fmt.Sprintf("the body has more than %d lines: send several requests", schema.MaxImportLines))
	}
	// The time limit includes the wait, because a client that has lost the response retries once that limit has passed.
	ctx, cancel := x.WithTimeout(schema.TransferTimeout)
	defer cancel()
	if err := x.AwaitKeys(count, schema.TransferTimeout/2); err != nil {
		return err
	}
	release, err := s.awaitMemory(ctx, body)
	if err != nil {
		return err
	}
	defer release()
	if _, err := s.Server.Enter(x.User(), 0); err != nil {
		return err
	}
	defer x.Leave()
	im := &importer{Service: s, name: name, allowsParts: params.nonAtomic}
	im.bucket, _ = s.Buckets().Get(name)
	byKey, err := im.parseLines(body, max(1, params.firstLine))
	if err != nil {
		return err
	}
	x.Attempted = true
	out, err := im.importKeys(ctx, byKey)
	if err != nil {
		return err
	}
	x.RespondJSON(fasthttp.StatusOK, out)
	return nil
}

// countLines returns the number of lines that are not blank.
func countLines(body []byte) (count int) {
	for text := range bytes.Lines(body) {
		if len(bytes.TrimSpace(text)) > 0 {
			count++
		}
	}
	return count
}

const (
	// minImportBytes is the memory that an import may use on any node. It is enough for the requests of starling import.
	minImportBytes = 112 << 20
	// These are the bytes of memory for a JSON element while its line is parsed, and for an item or an element of a list until
	// it is written.
	parsedElementBytes = 256
	itemBytes          = 800
	listElementBytes   = 64
	// bodyCopies is how many copies of a request's text exist while it is decoded and committed.
	bodyCopies = 5
	// maxMemoryWait leaves an import time to run, even after it has waited for its token's rate.
	maxMemoryWait = schema.TransferTimeout / 4
)

// awaitMemory waits until the other imports leave enough memory to parse and write a body. They share half of the heap, and a
// request that may need more runs alone. The estimate takes every comma for an item, because counting the items needs that memory.
func (s *Service) awaitMemory(ctx context.Context, body []byte) (release func(), err error) {
	limit := int64(s.HeapBytes / 2)
	s.createMemory.Do(func() { s.memory = semaphore.NewWeighted(limit) })
	needed := min(bodyCopies*int64(len(body))+itemBytes*int64(bytes.Count(body, []byte(","))), limit)
	ctx, cancel := context.WithTimeout(ctx, maxMemoryWait)
	defer cancel()
	if s.memory.Acquire(ctx, needed) != nil {
		return nil, httpd.Overloaded("other imports use the node's memory")
	}
	return func() { s.memory.Release(needed) }, nil
}

var errTooManyItems = &kv.Error{
	Code: kv.CodeTooLarge, Outcome: kv.NotApplied,
	Message: "the request has more items than the node has memory for: split the key into parts and send several requests, " +
		"or raise memory-limit",
}

func countItems(l *exportfile.Line) int { return len(l.Members) + len(l.Fields) + len(l.Scores) }

// estimateMemory returns the bytes that a line needs until it is written, apart from its text.
func estimateMemory(l *exportfile.Line) int {
	switch {
	case l.List != nil:
		return listElementBytes * len(l.List.Elements)
	case l.Stream != nil:
		return parsedElementBytes * len(l.Stream.Entries)
	case l.Group != nil:
		return parsedElementBytes * len(l.Group.Pending)
	}
	return itemBytes * countItems(l)
}

// parseLines validates the lines of a request, and groups them by key.
func (im *importer) parseLines(body []byte, number int) (map[jsontext.Text][]numberedLine, error) {
	byKey := map[jsontext.Text][]numberedLine{}
	memory := math.MaxInt
	if im.HeapBytes > 0 {
		memory = max(im.HeapBytes/2, minImportBytes)
	}
	for text := range bytes.Lines(body) {
		if text = bytes.TrimSpace(text); len(text) > 0 {
			if jsontext.HasManyElements(text, memory/parsedElementBytes+1) {
				return nil, addSubject(fmt.Sprintf("line %d", number), errTooManyItems)
			}
			line, err := im.parseLine(text)
			if err != nil {
				return nil, addSubject(fmt.Sprintf("line %d", number), err)
			}
			if memory -= estimateMemory(line); memory < 0 {
				return nil, addSubject(fmt.Sprintf("line %d", number), errTooManyItems)
			}
			if line.Part > 0 && byKey[line.Key] == nil && !im.allowsParts { // the key's earlier parts were in another request
				return nil, addSubject(fmt.Sprintf("line %d", number), wholekey.ErrNeedsParts)
			}
			byKey[line.Key] = append(byKey[line.Key], numberedLine{line, number, len(text)})
		}
		number++
	}
	return byKey, nil
}

// parseLine parses a line, and checks that the bucket can take it.
func (im *importer) parseLine(text []byte) (*exportfile.Line, error) {
	line, err := exportfile.ParseLine(text)
	if err == nil {
		if err := im.checkLinks(line); err != nil {
			return nil, err
		}
		err = im.checkFits(line)
	}
	if err != nil {
		return nil, httpd.BadRequest(err.Error())
	}
	return line, nil
}

// checkLinks returns an error if the bucket's links do not allow the unexpired data of the line.
func (im *importer) checkLinks(l *exportfile.Line) error {
	if !im.bucket.IsLinked() {
		return nil
	}
	return im.bucket.LinkMode().CheckFeatures(im.name, l.FindFeatures(im.Clock.Day()))
}

// checkFits returns an error if the bucket cannot hold the line.
func (im *importer) checkFits(l *exportfile.Line) error {
	largestValue := measureLine(l)
	switch limit := cmp.Or(im.bucket.MaxValue, im.Server.Limits().ValueBytes); {
	case largestValue > limit:
		return fmt.Errorf("a value has %d bytes, but the limit is %d (key %.100q): raise the bucket's max_value, or --max-value on the nodes",
			largestValue, limit, string(l.Key))
	case l.IsQueue() && !im.bucket.HasHomes:
		return fmt.Errorf("lists and streams need a linearizable bucket: run %s", shell.Command("starling bucket set %s --home", im.name))
	case len(l.Values) > 1 || l.Index > 0:
		return wholekey.CheckSiblings(im.convertValues(l.Values), l.Index, im.name, &im.bucket, im.Clock.EndAfter(0))
	}
	return nil
}

// measureLine returns the size of a line's largest value.
func measureLine(l *exportfile.Line) (largestValue int) {
	var values []exportfile.Data
	for _, v := range l.Values {
		values = append(values, *v.Data)
	}
	if l.List != nil {
		values = l.List.Elements
	}
	if l.Stream != nil {
		for _, e := range l.Stream.Entries {
			values = append(values, e.Fields...)
		}
	}
	for _, v := range values {
		largestValue = max(largestValue, len(v))
	}
	ops, _ := l.ItemOps() // ParseLine has checked the items
	for _, op := range ops {
		largestValue = max(largestValue, len(op.Value))
	}
	return largestValue
}

// importKeys writes the lines of all keys, and returns the error of the earliest line that has failed.
func (im *importer) importKeys(ctx context.Context, byKey map[jsontext.Text][]numberedLine) (out schema.ImportResult, err error) {
	var page wholekey.Page
	counts := make([]schema.ImportResult, len(byKey))
	for i, lines := range slices.SortedFunc(maps.Values(byKey), func(a, b []numberedLine) int { return a[0].number - b[0].number }) {
		page.Writes = append(page.Writes, wholekey.Write{
			Key: kv.Key{Bucket: im.name, Name: string(lines[0].Key)}, Load: estimateLoad(lines),
			Apply: func(ctx context.Context, t wholekey.Target) (_ bool, err error) {
				counts[i], err = im.importKey(ctx, t, lines)
				return true, err
			},
		})
	}
	im.Keys.WritePage(ctx, page)
	for i, w := range page.Writes {
		if w.Err != nil {
			return out, w.Err
		}
		out.Keys, out.Expired = out.Keys+counts[i].Keys, out.Expired+counts[i].Expired
	}
	return out, nil
}

func estimateLoad(lines []numberedLine) int {
	records, size := 0, 0
	for _, l := range lines {
		records, size = records+len(l.Values)+countItems(l.Line), size+l.size
	}
	return wholekey.EstimateLoad(string(lines[0].Key), records, size)
}

// importKey writes the lines of one key. Part 0 and the parts that follow it replace the key together.
func (im *importer) importKey(ctx context.Context, t wholekey.Target, lines []numberedLine) (counts schema.ImportResult, err error) {
	for len(lines) > 0 {
		n := 1
		if lines[0].Part == 0 {
			for n < len(lines) && lines[n].Part > 0 {
				n++
			}
			t.AllowsParts = im.allowsParts
			err = im.replaceKey(ctx, t, lines[:n], &counts)
		} else {
			err = im.extendKey(ctx, t.Key, lines[0].Line)
		}
		if err != nil {
			err = addSubject(fmt.Sprintf("line %d: %v", lines[0].number, t.Key), err)
			if e, ok := errors.AsType[*kv.Error](err); ok { // addSubject has made a copy
				e.Outcome, e.Final = kv.Unknown, false // this write may not have been applied, but others of the request may have been
			}
			return counts, err
		}
		lines, t = lines[n:], wholekey.Target{Key: t.Key} // forget what the key held before
	}
	return counts, nil
}

// convertExpiry converts a time in a file to an expiry on the cluster's clock. The zero time becomes 0.
func (im *importer) convertExpiry(t time.Time) int64 {
	return min(im.Clock.EndAt(exportfile.MillisOf(t)), data.LatestExpiry)
}

func (im *importer) hasPassed(t time.Time) bool {
	return !t.IsZero() && im.convertExpiry(t) <= im.Clock.EndAfter(0)
}

// addLine adds the unexpired data of a line to c, except for a list or stream. It reports whether the line has any.
func (im *importer) addLine(c *wholekey.Contents, l *exportfile.Line) bool {
	l.Values = slices.DeleteFunc(l.Values, func(v exportfile.Value) bool { return im.hasPassed(v.Expires) })
	switch {
	case len(l.Values) > 0 && l.Index > 0:
		c.Values = append(c.Values, im.convertValues(l.Values)...)
	case len(l.Values) > 0:
		c.Values = im.convertValues(l.Values)
	case l.Type == exportfile.TypeValue || im.hasPassed(l.Expires):
		return false
	default:
		ops, _ := l.ItemOps() // ParseLine has checked the items
		c.Items, c.ItemExpiry = append(c.Items, ops...), cmp.Or(im.convertExpiry(l.Expires), c.ItemExpiry)
		if n := len(c.Values); n > 0 && c.Values[n-1].Ends == 0 { // the expiry applies to the whole key
			c.Values[n-1].Ends = c.ItemExpiry
		}
	}
	return true
}

func (im *importer) replaceKey(ctx context.Context, t wholekey.Target, lines []numberedLine, counts *schema.ImportResult) error {
	var c wholekey.Contents
	var queue []*exportfile.Line
	for _, l := range lines {
		if im.addLine(&c, l.Line) && l.IsQueue() {
			queue = append(queue, l.Line)
		}
	}
	if len(queue) > 0 {
		items, err := im.Queues.BuildQueue(ctx, t.Key, im.Clock, queue)
		if err != nil {
			return err
		}
		c.Items = append(c.Items, items...)
	} else if !c.Exists() {
		counts.Expired++
		return nil
	}
	counts.Keys++
	return im.Keys.Replace(ctx, t, c)
}

// extendKey writes a line of a key whose first part was in an earlier request.
func (im *importer) extendKey(ctx context.Context, key kv.Key, l *exportfile.Line) error {
	var c wholekey.Contents
	if !im.addLine(&c, l) {
		return nil
	}
	if l.Index > 0 {
		return im.Keys.ExtendSiblings(ctx, key, l.Index, c.Values)
	}
	if l.IsQueue() {
		// If the list has just expired, the line does not continue it. That is not a failure.
		if err := im.Queues.ImportQueue(ctx, key, l); err != nil && !im.hasPassed(l.Expires) {
			return err
		}
	}
	return im.Keys.Extend(ctx, key, c)
}

func (im *importer) convertValues(values []exportfile.Value) (ops []kv.Op) {
	for _, v := range values {
		ops = append(ops, kv.Op{
			Verb: kv.VerbSet, Value: []byte(*v.Data), ContentType: string(v.ContentType), Meta: convertMeta(v), Ends: im.convertExpiry(v.Expires),
		})
	}
	return ops
}

func convertMeta(v exportfile.Value) (meta []kv.Meta) {
	for name, text := range v.Meta {
		meta = append(meta, kv.Meta{Name: name, Value: string(text)})
	}
	if v.ContentEncoding != "" {
		meta = append(meta, kv.Meta{Name: fasthttp.HeaderContentEncoding, Value: string(v.ContentEncoding)})
	}
	slices.SortFunc(meta, kv.CompareMeta)
	return meta
}
